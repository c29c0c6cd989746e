"""Other members of a MultiConnector that move real blocks on a CPU."""

from pathlib import Path

import torch
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm_forks import BLOCK
from vllm_stand_ins import HostCopies


class OwnRows:
    """Stands for the shared host memory in which vLLM's offloading keeps its blocks."""

    def create_next_worker_view(self, page):
        return torch.zeros((2048, page), dtype=torch.int8)

    def cleanup(self):
        """The rows are ordinary tensors."""


class WorkerThatOffloads(CPUWorker):
    """Gives vLLM's own offloading plain copies in place of those of a GPU."""

    def init_device(self):
        CPUOffloadingSpec.get_worker = lambda _, caches: HostCopies(caches, 1, OwnRows())
        super().init_device()


class Handover(base.KVConnectorBase_V1, base.SupportsHMA):
    """Hands a prompt's full blocks to a decode engine through a file. Unlike NIXL, it can be made
    to fail: with ``fails``, it leaves ones in the last block and reports that."""

    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        self._folder = Path(vllm_config.kv_transfer_config.kv_connector_extra_config["folder"])
        self._loads, self._loaded, self._failed = [], set(), set()

    def register_kv_caches(self, kv_caches):
        Handover.caches = kv_caches  # The scheduler's half lives in this process too.

    def request_finished_all_groups(self, request, block_ids):
        if not (request.kv_transfer_params or {}).get("do_remote_decode"):
            return False, None
        blocks = block_ids[0][: (request.num_prompt_tokens - 1) // BLOCK]
        file = self._folder / f"{request.request_id}.pt"
        torch.save({name: cache[blocks] for name, cache in self.caches.items()}, file)
        return False, {"do_remote_prefill": True, "file": str(file), "tokens": len(blocks) * BLOCK}

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        given = request.kv_transfer_params or {}
        tokens = given["tokens"] - num_computed_tokens if given.get("do_remote_prefill") else 0
        return tokens, tokens > 0

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        if num_external_tokens:
            given = request.kv_transfer_params
            given["do_remote_prefill"] = False
            own = blocks.get_block_ids()[0][: given["tokens"] // BLOCK]
            self._loads.append((request.request_id, dict(given), own))

    def build_connector_meta(self, scheduler_output):
        plan = base.KVConnectorMetadata()
        plan.loads, self._loads = self._loads, []
        return plan

    def start_load_kv(self, forward_context, **kwargs):
        for request, given, blocks in self._get_connector_metadata().loads:
            for name, values in torch.load(given["file"]).items():
                self.caches[name][blocks] = values
                if given.get("fails"):
                    self.caches[name][blocks[-1]] = 1
                    self._failed.add(blocks[-1])
            self._loaded.add(request)

    def get_finished(self, finished_req_ids):
        loaded, self._loaded = self._loaded, set()
        return None, loaded or None

    def get_block_ids_with_load_errors(self):
        failed, self._failed = self._failed, set()
        return failed

    def wait_for_layer_load(self, layer_name):
        """Its loads end before their requests run."""

    def save_kv_layer(self, layer_name, kv_layer, attn_metadata, **kwargs):
        """It saves when a request ends."""

    def wait_for_save(self):
        """It saves when a request ends."""
