"""Gives an engine's process a second rank, whose transfers end and fail by themselves. Needs vLLM.

It is a real worker's connector, and vLLM's own aggregator joins the two reports. Both ranks hold
the same shard in the same memory, since only the oracle's shadows tell whether a block is right.
"""

import copy
from unittest import mock

from lib.playback.timing import Link
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.outputs import KVConnectorOutput

from combinations.worker import DelayedTransfers
from p2pkv.adapters.vllm.connector import P2PKVConnector


class SecondRank:
    """Create it before the engine, and ``attach`` it afterwards."""

    def __init__(self):
        self._aggregator = KVOutputAggregator(2)
        register, call = P2PKVConnector.register_kv_caches, UniProcExecutor.collective_rpc

        def register_both(first, caches):
            register(first, caches)
            self._connector = P2PKVConnector(first._vllm_config, first.role, first._kv_cache_config)
            register(self._connector, caches)

        def call_both(executor, method, *arguments, **keywords):
            results = call(executor, method, *arguments, **keywords)
            if getattr(method, "__module__", "") == P2PKVConnector.__module__:
                with mock.patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", self._connector):
                    results += call(executor, method, *arguments, **keywords)
            return results

        P2PKVConnector.register_kv_caches, UniProcExecutor.collective_rpc = register_both, call_both

    def attach(self, scheduler, time, gb_per_s):
        self._saves, self._loads = Link(time, gb_per_s), Link(time, gb_per_s)
        links = self._saves, self._loads
        self.transfers = DelayedTransfers(scheduler.connector, self._connector, *links)

    def run(self, step, work, oracle):
        """Returns its report of a step. Call it before the first rank, which changes the plan."""
        connector, metadata = self._connector, copy.copy(step.kv_connector_metadata)
        saved, loaded = self.transfers.planned_blocks(metadata)
        oracle.runner.prepare(step, work)
        connector.bind_connector_metadata(metadata)
        oracle.runner.forward()
        connector.start_load_kv(None)
        connector.wait_for_save()
        for link, blocks in (self._saves, saved), (self._loads, loaded):
            link.start(blocks)
            link.run_due()
        self.transfers.settle()
        results = connector.get_transfer_results(step.finished_req_ids)
        report = KVConnectorOutput(
            finished_recving=results.finished_recving or None,
            failed_recving=results.failed_recving,
            invalid_block_ids=connector.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=connector.build_connector_worker_meta(),
        )
        connector.clear_connector_metadata()
        oracle.end_step(step)
        return report

    def joined(self, output, report):
        """Returns the first rank's ``output`` of a step, together with this one's ``report``."""
        own = copy.copy(output)
        own.kv_connector_output = report
        return self._aggregator.aggregate([output, own])
