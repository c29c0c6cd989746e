"""A vLLM engine with its core in a second process, as in a server. ``gpu_engines`` starts it.

Each connection to its socket brings one call of ``Orders``, as a line of JSON.
"""

import asyncio
import faulthandler
import json
import os
import signal
import sys
import traceback
import uuid
from collections import Counter

faulthandler.enable()
faulthandler.register(signal.SIGUSR1)

ON_CPU = os.environ.get("VLLM_TARGET_DEVICE") == "cpu"
if ON_CPU:
    import vllm_stand_ins  # noqa: F401

from vllm import AsyncEngineArgs, SamplingParams  # noqa: E402
from vllm.config import KVTransferConfig  # noqa: E402
from vllm.sampling_params import RequestOutputKind  # noqa: E402
from vllm.v1.engine.async_llm import AsyncLLM  # noqa: E402
from vllm.v1.metrics.reader import get_metrics_snapshot  # noqa: E402


class Orders:
    async def start(self, kv_transfer_config=None, **arguments):
        if ON_CPU:
            _imitate_a_gpus_engine(arguments["model"])
        transfer = kv_transfer_config and KVTransferConfig(**kv_transfer_config)
        parsed = AsyncEngineArgs(kv_transfer_config=transfer, **arguments)
        self._llm = AsyncLLM.from_engine_args(parsed)
        compilation = self._llm.vllm_config.compilation_config
        return f"compilation {compilation.mode.name}, CUDA graphs {compilation.cudagraph_mode.name}"

    async def generate(self, prompt, tokens, salt):
        sampling = SamplingParams(
            temperature=0,
            max_tokens=tokens,
            ignore_eos=True,
            detokenize=False,
            output_kind=RequestOutputKind.FINAL_ONLY,
        )
        asked = {"type": "token", "prompt_token_ids": prompt}
        asked |= {"cache_salt": salt} if salt else {}
        outputs = [each async for each in self._llm.generate(asked, sampling, uuid.uuid4().hex)]
        return list(outputs[-1].outputs[0].token_ids), outputs[-1].num_cached_tokens or 0

    async def reset_prefix_cache(self):
        return await self._llm.reset_prefix_cache()

    async def counters(self):
        counts = Counter()
        for metric in get_metrics_snapshot():
            if metric.name.startswith(("vllm:p2pkv_", "vllm:num_preemptions")):
                name = metric.name.removeprefix("vllm:").removeprefix("p2pkv_")
                labels = [v for k, v in metric.labels.items() if k not in ("engine", "model_name")]
                counts[":".join([name, *labels])] += round(getattr(metric, "value", 0))
        return +counts

    async def in_worker(self, function):
        import late_steps

        await self._llm.collective_rpc(getattr(late_steps, function))


def _imitate_a_gpus_engine(model):
    import vllm_mixture
    from vllm_async import require_async_scheduling

    require_async_scheduling()
    if vllm_mixture.has_recurrent_layers(model):
        vllm_mixture.fit_recurrent_operators()


async def serve(path):
    orders = Orders()

    async def answer(reader, writer):
        name, arguments = json.loads(await reader.readline())
        try:
            outcome = {"result": await getattr(orders, name)(**arguments)}
        except Exception as error:
            traceback.print_exc(-3)  # The log shows errors of the core better.
            outcome = {"error": repr(error)}
        writer.write(json.dumps(outcome).encode() + b"\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_unix_server(answer, path, limit=1 << 20)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
