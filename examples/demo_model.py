"""The demo with a model: three worker processes answer questions about one document.

The first computes the document's KV cache and saves it. The second loads it. The third loads it
after its node has been killed. The last two also generate without the store, and the outputs must
match.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from demo_processes import CLUSTER, NODES, Worker, cluster, node_memory_bytes, pid_of
from huggingface_hub import hf_hub_download
from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache
from transformers_prefix_cache import PrefixCache

import p2pkv
from p2pkv.adapters.cache import Cache, CacheConfig

DOCUMENT = Path(__file__).resolve().parent.parent / "LICENSE"
QUESTIONS = (
    "Who is the Licensor?",
    "Which version of the license is this?",
    "In which year was this license published?",
)
BLOCK_TOKENS = 64
"""A run of 64 blocks lies on one node, so with this size the whole document does."""
ANSWER_TOKENS_MAX = 40
WARM_UP_TOKENS = 128
TIMEOUT_S = 30.0


class Answer(NamedTuple):
    text: str
    first_token_s: float
    prompt_tokens: int
    loaded_tokens: int


def download(model: str) -> Path:
    """Returns the directory of the model's files, which is named after their revision."""
    # snapshot_download would finish its threads' downloads after Ctrl-C.
    directory = Path(hf_hub_download(model, "config.json")).parent
    for file in ("tokenizer.json", "tokenizer_config.json", "model.safetensors"):
        hf_hub_download(model, file, revision=directory.name)
    return directory


class Engine:
    """What a worker does."""

    def __init__(self, client: p2pkv.Client, name: str, directory: Path) -> None:
        transformers.logging.disable_progress_bar()
        torch.set_grad_enabled(False)
        self._tokenizer = AutoTokenizer.from_pretrained(directory)
        # With 16 bits, rounding alone could change an answer, and most CPUs would be slower.
        self._model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
        self._model.to("cuda" if torch.cuda.is_available() else "cpu")
        kv = Cache(client, CacheConfig(lookup_timeout_s=TIMEOUT_S, transfer_timeout_s=TIMEOUT_S))
        kv.connect(TIMEOUT_S)
        self._prefixes = PrefixCache(kv, self._model, f"{name}@{directory.name}", BLOCK_TOKENS)

    def warm_up(self) -> str:
        """Runs the model once, since its first pass is slow. Returns where it runs."""
        self._next_token(self._prompt("")[:, :WARM_UP_TOKENS], None)
        return "GPU" if self._model.device.type == "cuda" else "CPU"

    def answer(self, question: str, use_store: bool) -> Answer:
        """The time to the first token includes tokenizing, the lookup and the load."""
        began = time.perf_counter()
        prompt = self._prompt(question)
        cache = self._prefixes.load(prompt) if use_store else DynamicCache()
        loaded = cache.get_seq_length()
        tokens = [self._next_token(prompt[:, loaded:], cache)]
        first_token_s = time.perf_counter() - began
        while tokens[-1] != self._tokenizer.eos_token_id and len(tokens) < ANSWER_TOKENS_MAX:
            tokens.append(self._next_token(torch.tensor([tokens[-1:]]), cache))
        self._last = prompt, cache
        text = self._tokenizer.decode(tokens, skip_special_tokens=True)
        return Answer(" ".join(text.split()), first_token_s, prompt.shape[1], loaded)

    def save(self) -> list[bytes]:
        """Saves the KV cache of the last prompt, and returns its keys."""
        prompt, cache = self._last
        for outcome in self._prefixes.save(prompt, cache):
            if outcome != 2:
                raise SystemExit(f"A block was not saved in two copies: {outcome!r}")
        return self._prefixes.keys(prompt)

    def _prompt(self, question: str) -> torch.Tensor:
        document = " ".join(DOCUMENT.read_text().split())
        chat = [{"role": "user", "content": f"{document}\n\nQuestion: {question}"}]
        text = self._tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        return self._tokenizer(text, return_tensors="pt").input_ids

    def _next_token(self, tokens: torch.Tensor, cache: Any) -> int:
        output = self._model(tokens.to(self._model.device), cache=cache, logits_to_keep=1)
        return int(output.logits[0, -1].argmax())


def run(name: str, directory: Path) -> None:
    print(f"Starting etcd, {NODES} nodes and {len(QUESTIONS)} worker processes ...")
    with cluster(node_memory_bytes()) as up, ExitStack() as stack:
        kv = stack.enter_context(p2pkv.Client(up["etcd_endpoints"], cluster=CLUSTER))
        workers = [stack.enter_context(Worker(up, Engine, name, directory)) for _ in QUESTIONS]
        (device,) = {worker.call("warm_up") for worker in workers}
        print(f"Each worker runs the model on the {device}, and is asked about the file LICENSE.\n")

        ask(workers, 0)
        keys = workers[0].call("save")
        node = primary_of(kv, keys)
        print(f"  It saves the KV cache on node {node}, with a copy on another node.")
        ask_and_check(workers, 1, len(keys))
        kill(kv, keys, node, pid_of(up, node))
        ask_and_check(workers, 2, len(keys))
    print("\nAll workers and nodes have stopped.")


def ask(workers: list[Worker], index: int) -> Answer:
    print(f"Worker {index + 1}: {QUESTIONS[index]}")
    answer: Answer = workers[index].call("answer", QUESTIONS[index], True)
    print(f"  > {answer.text}")
    print(
        f"  First token after {answer.first_token_s:.2f} s, with {answer.loaded_tokens:,} of "
        f"{answer.prompt_tokens:,} tokens loaded from p2pkv."
    )
    return answer


def ask_and_check(workers: list[Worker], index: int, saved_blocks: int) -> None:
    answer = ask(workers, index)
    if answer.loaded_tokens != saved_blocks * BLOCK_TOKENS:
        raise SystemExit(f"FAILED: {saved_blocks * BLOCK_TOKENS:,} tokens should have been loaded")
    computed: Answer = workers[index].call("answer", QUESTIONS[index], False)
    if computed.text != answer.text:
        raise SystemExit(f"FAILED: without p2pkv the answer is {computed.text!r}")
    print(f"  Without p2pkv it takes {computed.first_token_s:.2f} s, and the answer is the same.")


def primary_of(kv: p2pkv.Client, keys: list[bytes]) -> str:
    (node,) = kv.locate_prefix(keys, timeout=TIMEOUT_S).nodes
    return node


def kill(kv: p2pkv.Client, keys: list[bytes], node: str, pid: int) -> None:
    """Kills the keys' primary, and waits until the node with the second copy has taken over."""
    os.kill(pid, signal.SIGKILL)
    killed = time.monotonic()
    while (successor := primary_of(kv, keys)) == node:
        if time.monotonic() - killed > TIMEOUT_S:
            raise SystemExit(f"FAILED: no node has taken over from {node} in {TIMEOUT_S:.0f} s")
        time.sleep(0.01)
    seconds = time.monotonic() - killed
    print(f"Node {node} is killed with SIGKILL. Node {successor} takes over after {seconds:.2f} s.")
