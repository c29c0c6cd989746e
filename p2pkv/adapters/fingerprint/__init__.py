"""Decides which engines may share blocks, by their weights and their settings.

An engine's ``Fingerprint`` (``adapters.keys``) is in each of its keys. The adapters fill it with
the digests that are made here. If a digest changes, no block of an earlier release is found.

The weights, in the order of an engine's life:

1. ``loaders`` learns which files the engine's loader reads.
2. ``loaded_files`` hashes those files in the background. The ranks and the later engines of a host
   share the results in the ``digest_cache``.
3. ``checkpoints`` knows the files' formats, and makes one digest of their tensors, however these
   are split into files.
4. ``weights`` follows the model through updates, with ``tensor_digests`` for tensors in memory.

``sampling`` says which bytes of a tensor count, in a file and in memory alike.

The settings:

1. ``settings`` flattens the engine's configuration, and makes its digest.
2. ``harmless`` takes out those that the option ``harmless_settings`` names. Each adapter also has a
   list of its own.

In the end, ``announcing`` records the fingerprint in the cluster, and logs how the other engines of
the same model differ.
"""
