"""Faults and delays that tests put into a worker of vLLM's connector."""

from unittest import mock

import torch
from gpus import CYCLES_PER_S

from p2pkv.adapters.worker.pages import TorchPages

TOKEN_S = 40e-6
"""An 8B model takes about this long for each token of a prompt."""


def without_the_wait_for_steps():
    """Returns a patch under which transfers wait for an event that was never recorded."""
    return mock.patch.object(TorchPages, "now", return_value=torch.cuda.Event(blocking=True))


# -- vLLM's ``collective_rpc`` calls these


def remove_the_wait(worker):
    without_the_wait_for_steps().start()


def delay_steps(worker):
    """Makes the GPU lag behind the host, as with a real model.

    A tiny model's step ends before any thread could read its blocks too early. The delay is queued
    when the connector gets its plan, since vLLM may wait for the GPU until then.
    """
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    connector, tokens = get_kv_transfer_group(), 0
    execute, bind = worker.execute_model, connector.bind_connector_metadata

    def execute_model(step):
        nonlocal tokens
        tokens = step.total_num_scheduled_tokens
        return execute(step)

    def bind_connector_metadata(plan):
        bind(plan)
        if tokens and torch.cuda.is_available():
            torch.cuda._sleep(int(tokens * TOKEN_S * CYCLES_PER_S))

    worker.execute_model, connector.bind_connector_metadata = execute_model, bind_connector_metadata
