"""The checks of ``p2pkv doctor --gpu``, which runs most of them in one process per GPU.

``rank`` is the context passed to each check, and ``frameworks`` creates its tensors. ``copies``
times raw driver copies as the baseline for the other checks. ``registering`` measures what CUDA
memory registration costs an engine. ``client_calls`` checks the client's tensor API,
``connector_paths`` checks the vLLM connector's transfer paths, and ``engine`` checks a cache hit in
a real vLLM. ``busy_engine`` measures the connector's overhead in a busy vLLM.
"""
