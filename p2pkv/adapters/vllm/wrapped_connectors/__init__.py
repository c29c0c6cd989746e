"""Puts the engine's fingerprint into the keys of Mooncake's and LMCache's connectors.

Their schedulers derive every key from a request, and send it to the workers with each transfer. So
only the scheduler's process takes part: all ranks get the same keys, and a transfer keeps its keys
through a weight update. The connector gets a view of each request, whose hashes, salt or tags
include the fingerprint. vLLM's own prefix cache and events keep the real request.

``requests`` decides which requests share blocks, and ``connectors`` has what is specific to each
connector.

The fingerprint goes into the start of each block's hash for ``MooncakeStoreConnector``, into the
``cache_salt`` for ``LMCacheMPConnector``, and into the tag ``p2pkv`` for ``LMCacheConnectorV1``.

A request shares nothing if it is in the engine during a weight update, starts while the weights are
being read, builds on cached blocks after an update without a reset or on those of a prefill engine,
or has a multimodal input that vLLM hides.
"""
