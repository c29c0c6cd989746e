"""The client's puts and gets of tensors, and of any memory on a GPU.

``calls`` has the tensor calls. ``arrays``, ``dlpack`` and ``layouts`` find a tensor's bytes, and
``header`` stores its dtype and shape.

``device_calls`` takes over where memory is on a GPU, as ``device_buffers`` describes it. Values
move by DMA or GPUDirect RDMA in ``direct_copies``, or else through pinned host memory in
``staging``. For a DMA, ``gpu_arena`` registers a node's memory with CUDA, and ``registrar`` has
that done ahead of use, at a pace that follows the engines in ``host_ranks``. ``local_values`` finds
and checks thousands of values at once, for an engine that queues their copies itself. ``cuda``
calls the driver.

To follow a block of vLLM, begin with docs/gpu.md and ``p2pkv.adapters.vllm.worker``.
"""
