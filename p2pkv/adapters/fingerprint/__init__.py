"""Decides which engines may share blocks, by their weights and their settings.

An engine's ``Fingerprint`` (``adapters.keys``) is part of each of its keys, so only engines with
equal fingerprints share blocks. The vLLM and SGLang adapters build the fingerprint from the digests
that are computed here. Changing how a digest is computed turns all blocks saved by earlier releases
into misses.

For the weights, in order of use:

1. ``loaders`` detects which files the engine's loader reads.
2. ``loaded_files`` hashes those files in the background. The ranks and the later engines of a host
   share the results in the ``digest_cache``.
3. ``checkpoints`` parses the file formats, and computes one digest of their tensors. For
   safetensors, it does not depend on how the tensors are split into files.
4. ``weights`` tracks the model through updates, with ``tensor_digests`` for tensors in memory.

``sampling`` selects the bytes of a tensor that are hashed, in a file and in memory alike.

For the settings:

1. ``settings`` flattens the engine's configuration, and computes its digest.
2. ``model_code`` adds the source files of the model's classes, unless they are the engine's own.
   ``companions`` adds the other files in the model's folder.
3. ``harmless`` removes the settings that the option ``harmless_settings`` names. The vLLM and
   SGLang adapters also have built-in lists of settings to ignore.

Finally, ``announcing`` records the fingerprint in the cluster, and logs how the other engines of
the same model differ.
"""
