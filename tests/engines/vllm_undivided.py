"""A worker extension whose import makes each rank store all that it holds, as a reference."""

from p2pkv.adapters.vllm.worker.memory import WorkerMemory

WorkerMemory._hold_heads = WorkerMemory._hold_parts = lambda *arguments: ""


class Extension:
    pass
