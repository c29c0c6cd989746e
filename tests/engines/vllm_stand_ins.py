"""Parts of vLLM that need a GPU or native kernels, for the engines of ``vllm_forks``.

Importing this module also imports all that an engine needs, so that its forks do not have to.
"""

import ctypes
import gc
import multiprocessing
import sys
import zlib
from unittest import mock

import compressed_tensors  # noqa: F401
import torch
import vllm.entrypoints.llm
import vllm.model_executor.models.llama
import vllm.renderers.online_renderer  # noqa: F401
import without_torchvision  # noqa: F401
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.model_executor.models import registry
from vllm.platforms import CpuArchEnum, current_platform
from vllm.v1.engine import utils as engine_utils
from vllm.v1.executor import multiproc_executor
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.tiering import spec as tiering
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker import utils as worker_utils
from vllm.v1.worker.cpu_worker import CPUWorker

from p2pkv.adapters.vllm.internals import EngineCoreAccess

# vLLM collects garbage seven times in an engine's life, which takes a third of its start.
gc.collect = lambda generation=2: 0
# vLLM would start another Python to look at a model's class.
registry._run_in_subprocess = lambda look: look()
# On a CPU, vLLM would spawn its ranks, and each would import it again.
engine_utils.get_mp_context = multiproc_executor.get_mp_context = lambda: (
    multiprocessing.get_context("fork")
)
if not hasattr(torch.ops._C, "init_cpu_memory_env"):  # a wheel for GPUs
    torch.ops._C.init_cpu_memory_env = lambda nodes: None
    # Only on x86 does vLLM insist on Triton and on kernels of its own.
    type(current_platform).get_cpu_architecture = classmethod(lambda cls: CpuArchEnum.OTHER)


class WorkerWithTowerLora(CPUWorker):
    """Skips the trial of the encoder that vLLM makes for every producer of its outputs.

    That comes before any LoRA is chosen, when the kernels for CPUs read indices that are unset.
    """

    def init_device(self):
        sys.modules["vllm.v1.engine.core"].measure_encoder_output_widths = lambda *_: None
        super().init_device()


class PipelineStage(CPUWorker):
    """Makes the buffers for the previous stage's output.

    vLLM makes them in its warm-up, which it skips for an eager model on a CPU.
    """

    def compile_or_warm_up_model(self):
        runner = self.model_runner
        runner.intermediate_tensors = self.get_model().make_empty_intermediate_tensors(
            runner.max_num_tokens, self.model_config.dtype, runner.device
        )
        return super().compile_or_warm_up_model()


class WorkerWithoutKernels(CPUWorker):
    """Loads the model and lays out its cache as vLLM does, but never runs the model.

    For each token it writes one number of the embedding into every layer's cache. The next token
    is a checksum of all that each layer reads for it, so one wrong block changes it.
    """

    def compile_or_warm_up_model(self):
        self._sampled = {}
        with mock.patch.object(self.model_runner, "warming_up_model"):
            return super().compile_or_warm_up_model()

    def execute_model(self, step):
        self._output = self._step(step)
        return None if step.total_num_scheduled_tokens else self._output

    def sample_tokens(self, grammar_output):
        return self._output

    def _step(self, step):
        if not has_kv_transfer_group():
            return self._compute(step)
        connector = get_kv_transfer_group()
        connector.handle_preemptions(step.kv_connector_metadata)
        connector.bind_connector_metadata(step.kv_connector_metadata)
        connector.start_load_kv(None)
        output = self._compute(step)
        connector.wait_for_save()
        results = connector.get_transfer_results(step.finished_req_ids)
        output.kv_connector_output = KVConnectorOutput(
            finished_sending=results.finished_sending or None,
            finished_recving=results.finished_recving or None,
            failed_recving=results.failed_recving,
            invalid_block_ids=connector.get_block_ids_with_load_errors(),
            kv_connector_stats=connector.get_kv_connector_stats(),
            kv_connector_worker_meta=connector.build_connector_worker_meta(),
        )
        connector.clear_connector_metadata()
        return output

    def _compute(self, step):
        # vLLM copies a cached block that is partly filled before a request writes to it.
        if copies := getattr(step, "kv_cache_block_copies", None):
            runner = self.model_runner
            blocks = runner.kv_cache_config.num_blocks
            worker_utils.copy_kv_cache_blocks_inplace(runner.kv_caches, blocks, copies)
        names = list(step.num_scheduled_tokens)
        tokens = [self._next_token(name, step.num_scheduled_tokens[name]) for name in names]
        output = {"req_ids": names, "sampled_token_ids": tokens}
        if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
            output["req_id_to_index"] = {name: index for index, name in enumerate(names)}
        return ModelRunnerOutput(**output)

    def _next_token(self, name, new_tokens):
        # The scheduler lives in this process, and has counted the step's tokens as computed.
        scheduler = EngineCoreAccess.of_caller()._core.scheduler
        request = scheduler.requests[name]
        manager, end = scheduler.kv_cache_manager, request.num_computed_tokens
        embedding = next(p for n, p in self.get_model().named_parameters() if "embed" in n)
        tokens = list(request.all_token_ids[end - new_tokens : end])
        if end > request.num_tokens:  # An asynchronous scheduler has not seen the last token yet.
            tokens.append(self._sampled[name])
        numbers = embedding[tokens, 0]
        layers, checksum = self.vllm_config.compilation_config.static_forward_context, 0
        for group, own, table in zip(
            scheduler.kv_cache_config.kv_cache_groups,
            manager.coordinator.single_type_managers,
            manager.get_block_ids(name),
            strict=True,
        ):
            compute = _recur if "Mamba" in type(own).__name__ else _attend
            for layer in group.layer_names:
                seen = compute(layers[layer].kv_cache, own, table, numbers, end)
                checksum = zlib.crc32(seen.numpy().tobytes(), checksum)
        if end < request.num_tokens:
            return []
        self._sampled[name] = 2 + checksum % 500
        return [self._sampled[name]]


class WorkerOnMockGpu(WorkerWithoutKernels):
    """Gives Mooncake's connector the KV cache at mock GPU addresses, which the CPU cannot read."""

    def init_device(self):
        from fakecuda import FakeCuda
        from fakecuda.torch_shim import FakeTorchGpu
        from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

        from p2pkv.calls.tensors import cuda

        self.gpu = cuda._driver = FakeCuda()
        shim = FakeTorchGpu(self.gpu, 3)
        kind = KVConnectorFactory.get_connector_class(self.vllm_config.kv_transfer_config)
        register = kind.register_kv_caches
        kind.register_kv_caches = lambda connector, caches: register(
            connector, dict(zip(caches, shim.aliases(list(caches.values())), strict=True))
        )
        super().init_device()


def _attend(cache, manager, table, numbers, end):
    """Writes the numbers of the new tokens for every head, and returns all that the last sees."""

    def places(first):
        positions, size = torch.arange(first, end), manager.block_size
        return torch.tensor(table)[positions // size], slice(None), positions % size, 0

    cache[places(end - len(numbers))] = numbers[:, None].to(cache.dtype)
    return cache[places(manager.get_num_skipped_tokens(end - 1))]


def _recur(states, manager, table, numbers, end):
    """Goes on from the state in the block of the last computed token, and leaves the new state in
    the block of the last new one."""
    memory, start, size = states[0].flatten(1), end - len(numbers), manager.block_size
    state = int(memory[table[(start - 1) // size], 0]) if start else 0
    for number in numbers.tolist():
        state = zlib.crc32(f"{state} {number}".encode()) % 100_000
    memory[table[(end - 1) // size], 0] = state
    return torch.tensor(state)


class HostOffloadingSpec(tiering.TieringOffloadingSpec):
    """vLLM's tiering offload, whose copies between device and host are plain copies here."""

    def get_worker(self, kv_caches):
        replaced = {"CPUOffloadingWorker": HostCopies}
        if hasattr(tiering, "LocalCPUEndpoint"):  # Since 0.36 the worker is made in two steps.
            replaced = {
                "LocalCPUEndpoint": HostCopies,
                "CPUOffloadingWorker": lambda endpoint: endpoint,
            }
        with mock.patch.multiple(tiering, **replaced):
            return self.create_worker(kv_caches)


class HostCopies(OffloadingWorker):
    def __init__(self, kv_caches, blocks_per_chunk, mmap_region, **_):
        assert blocks_per_chunk == 1
        self._region = mmap_region
        self._pages = [
            t.tensor.view(torch.int8).view(-1, t.page_size_bytes) for t in kv_caches.tensors
        ]
        self._rows = [mmap_region.create_next_worker_view(p.shape[1]) for p in self._pages]
        self._ended = []

    def _places(self, device, host):
        """Yields for each page its address on the device and on the host, and its size."""
        if hasattr(device, "ptrs"):
            addresses = map(int, device.ptrs)
        else:
            addresses = (p[block].data_ptr() for p in self._pages for block in device.block_ids)
        chunks = host.chunk_ids if hasattr(host, "chunk_ids") else host.block_ids
        rows = [rows[chunk] for rows in self._rows for chunk in chunks]
        for address, row in zip(addresses, rows, strict=True):
            yield address, row.data_ptr(), row.numel()

    def submit_store(self, job_id, device, host):
        for on_device, on_host, size in self._places(device, host):
            ctypes.memmove(on_host, on_device, size)
        self._ended.append(TransferResult(job_id, True))
        return True

    def submit_load(self, job_id, host, device, **_):
        for on_device, on_host, size in self._places(device, host):
            ctypes.memmove(on_device, on_host, size)
        self._ended.append(TransferResult(job_id, True))
        return True

    def get_finished(self):
        ended, self._ended = self._ended, []
        return ended

    def wait(self, job_ids):
        """Copies end before they return."""

    def make_compute_wait(self, job_ids):
        """Copies end before they return."""

    def shutdown(self):
        self._rows.clear()
        self._region.cleanup()


class Greeting(base.KVConnectorHandshakeMetadata):
    pass


class OtherConnector(base.KVConnectorBase_V1, base.SupportsHMA):
    """Another member of a MultiConnector. Like NIXL, it insists on its own handshake.

    With ``claims`` it says that it loads so many tokens within the step, and fails to.
    """

    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        self._claims = vllm_config.kv_transfer_config.kv_connector_extra_config.get("claims", 0)
        self._claimed = []
        self._failed = set()
        self.greeted = False

    def get_handshake_metadata(self):
        return Greeting()

    def set_xfer_handshake_metadata(self, metadata):
        assert all(type(each) is Greeting for each in metadata.values())
        self.greeted = True

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        return self._claims, False

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        if num_external_tokens:
            self._claims, self._claimed = 0, blocks.get_block_ids()[0][:1]

    def build_connector_meta(self, scheduler_output):
        plan = base.KVConnectorMetadata()
        plan.claimed, self._claimed = self._claimed, []
        return plan

    def start_load_kv(self, forward_context, **kwargs):
        self._failed.update(self._get_connector_metadata().claimed)

    def get_block_ids_with_load_errors(self):
        failed, self._failed = self._failed, set()
        return failed

    def request_finished_all_groups(self, request, block_ids):
        return False, None

    def wait_for_layer_load(self, layer_name):
        """It loads nothing."""

    def save_kv_layer(self, layer_name, kv_layer, attn_metadata, **kwargs):
        """It saves nothing."""

    def wait_for_save(self):
        """It saves nothing."""
