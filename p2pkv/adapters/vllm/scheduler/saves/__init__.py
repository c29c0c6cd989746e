"""Plans the saves of the blocks that requests compute.

``saves.py`` follows a request. ``planning.py`` chooses its blocks, and ``in_flight.py`` limits the
saves. ``origins.py`` and ``proofs.py`` decide whether a request may save at all, and ``outputs.py``
whether it saves its output. ``disk_admission.py`` tells nodes of saved prompts, and ``stored.py``
tells routers.
"""
