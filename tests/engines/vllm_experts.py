"""A worker with the two collectives that experts need under data parallelism, which vLLM has only
for GPUs."""

import torch
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
from vllm.v1.worker.cpu_worker import CPUWorker


class WorkerThatSharesExperts(CPUWorker):
    def init_device(self):
        CpuCommunicator.all_gatherv = _all_gatherv
        CpuCommunicator.reduce_scatterv = _reduce_scatterv
        super().init_device()


def _of_all_ranks(communicator, tensor):
    parts = [None] * communicator.world_size
    torch.distributed.all_gather_object(parts, tensor.clone(), group=communicator.cpu_group)
    return parts


def _all_gatherv(self, given, dim=0, sizes=None):
    if isinstance(given, list):
        return [_all_gatherv(self, tensor, dim) for tensor in given]
    return torch.cat(_of_all_ranks(self, given), dim)


def _reduce_scatterv(self, given, dim, sizes):
    return sum(_of_all_ranks(self, given)).split(sizes, dim)[self.rank_in_group]
