"""Shares what a model's encoder makes of pictures, videos and sounds. See docs/multimodal.md.

``connector`` takes vLLM's calls, ``names`` says what an output depends on, ``fetches`` gets outputs
for the scheduler, and ``transfers`` moves them to and from a worker's device.
"""
