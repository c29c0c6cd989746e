"""The checks of ``p2pkv doctor --gpu``, which runs this package in one process for each GPU.

``rank`` is what each check is given, and ``frameworks`` makes its tensors. ``copies`` times the
driver's own copies, with which the others compare. ``registering`` checks what that costs an
engine, ``client_calls`` the client's calls for tensors, ``connector_ways`` the paths of vLLM's
blocks, ``engine`` a hit in a real vLLM, and ``busy_engine`` what the connector costs that vLLM.
"""
