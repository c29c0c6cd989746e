"""``p2pkv doctor --gpu`` checks and times the GPUs of this host, and writes one file about them.

``plan`` lists the checks, whose code is in ``p2pkv.adapters.gpu_checks``. ``run`` starts a node and
goes through them. ``processes`` runs a check on all GPUs at once, and outlives its crash or hang.
``facts`` describes the host, and ``rows`` judges what was measured.

This process never loads NVIDIA's driver, so no fault of that can keep it from writing the file.
"""
