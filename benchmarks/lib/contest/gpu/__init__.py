"""The round gpu: vLLM on a real GPU, with each store's real copies.

``model`` has the model's shape and the sizes of the memories. ``engines`` starts the servers.
``workloads`` has what is sent to them, and ``copies`` times p2pkv's transfers without an engine.
``running`` executes all that, and ``report`` compares the arms.
"""

NAME = "gpu"
