"""Client support for storing and loading tensors and GPU memory.

The module ``tensor_calls`` has the client's tensor methods. ``arrays``, ``dlpack`` and ``layouts``
find a tensor's bytes, and ``header`` stores its dtype and shape.

``device_calls`` handles GPU memory, which ``device_buffers`` describes. Values move by DMA or
GPUDirect RDMA in ``direct_copies``, or else through pinned host memory in ``staging``. For a DMA,
``gpu_arena`` registers a node's memory with CUDA, and ``registrar`` does so ahead of use, in
throttled steps. ``uniform_values`` moves a batch of equally large values without Python work for
each. ``local_values`` finds and checks thousands of values in one call, for an engine that queues
their copies itself. ``cuda`` calls the driver.

To follow a vLLM block, begin with docs/gpu.md and ``p2pkv.adapters.vllm.worker``.
"""
