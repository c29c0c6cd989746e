"""The store as a secondary tier below vLLM's own CPU offloading.

With sliding windows, vLLM queries the tier for every block of each waiting request. If the weights'
hash is ready only after startup, an idle engine may log its fingerprint only with its next request.
"""
