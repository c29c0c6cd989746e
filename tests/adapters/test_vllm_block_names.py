"""The names of a request's blocks, and the digests of LoRA adapters, without vLLM."""

import json
import shutil
from dataclasses import dataclass
from types import SimpleNamespace as Some

import pytest
from safetensorside import write_safetensors
from vllmside import BLOCK, chain, request

from p2pkv.adapters.vllm.identity.block_names import BlockNames, ByContent
from p2pkv.adapters.vllm.identity.loras import Loras
from p2pkv.adapters.vllm.tier.requests import TierRequest

HASH = "0123456789abcdef" * 4


def medium(identifier, offset):
    return Some(identifier=identifier, mm_position=Some(offset=offset), data=None)


@pytest.mark.parametrize(
    ("identifier", "blocks"),
    [
        (HASH, 5),
        (f"content:{HASH}", 5),
        (f"lora:{HASH}{HASH}", 5),
        ("renderer0-mm-1-image-0", 2),
        ("uuid:photo", 2),
        (HASH[:32], 2),
        ("", 2),
    ],
)
def test_block_names_end_before_the_first_media_item_without_a_content_hash(identifier, blocks):
    warnings = []
    names = BlockNames(BLOCK, warn=warnings.append)
    asked = request(5 * BLOCK, mm_features=[medium(HASH, 0), medium(identifier, 3 * BLOCK - 1)])
    assert names.of(asked) == names.of(asked) == chain(blocks)
    assert len(warnings) == (blocks < 5)


def test_hash_like_media_ids_are_ignored_if_the_engine_does_not_hash_media():
    asked = request(5 * BLOCK, mm_features=[medium(HASH, BLOCK)])
    assert BlockNames(BLOCK, media_hashed=False).of(asked) == chain(1)


def by_content(digests):
    def hash_blocks(asked):
        blocks = asked._request.block_hashes[len(asked.block_hashes) :]
        return [asked.lora_request.lora_name.encode() + block for block in blocks]

    return BlockNames(
        BLOCK, by_content=ByContent(lambda lora: digests[lora.lora_name], hash_blocks)
    )


def with_lora(name="a", blocks=2):
    return request(blocks * BLOCK, lora_request=Some(lora_name=name, lora_path="/" + name))


def test_names_with_a_lora_follow_its_digest_and_the_requests_tokens():
    digests = {"a": "1"}
    names, asked = by_content(digests), with_lora()
    for hashes in (chain(2), chain(3), chain(2) + chain(1, seed=9), chain(1)):
        asked.block_hashes = hashes
        assert names.of(asked) == [b"1" + block for block in hashes]
    digests["a"] = "2"
    assert names.of(asked) == [b"2" + chain(1)[0]]
    digests["a"] = None
    assert not names.of(asked)


def test_after_a_weight_update_requests_that_reuse_blocks_are_not_saved_until_a_reset():
    names, asked = BlockNames(BLOCK), request(BLOCK)
    before = names.admit(asked, reuses=True)
    assert before == names.origin(asked)
    names.weights_changed()
    assert before != names.origin(asked)
    assert names.admit(asked, reuses=False) == names.origin(asked)
    assert names.admit(asked, reuses=True) is None
    names.cache_cleared()
    names.weights_changed()
    assert names.admit(asked, reuses=True) == names.origin(asked)


def test_a_replaced_lora_outdates_only_its_own_cached_blocks():
    digests = {"a": "1", "b": "2"}
    names, requests = by_content(digests), [with_lora("a"), with_lora("b"), request(BLOCK)]
    assert all(names.admit(asked, reuses=True) for asked in requests)
    digests["a"] = "3"
    assert [bool(names.admit(asked, reuses=True)) for asked in requests] == [False, True, True]


def test_the_tier_finds_the_name_of_a_chunk_by_the_hash_of_its_last_block():
    asked, group = with_lora(blocks=3), b"\0\0\0\1"
    asked.mm_features = [medium("photo", 2 * BLOCK)]
    chunks = TierRequest(asked, by_content({"a": "1"}))
    chunks.update()
    keys = [block + group for block in (*chain(3), b"of another request")]
    assert chunks.names(keys) == [b"1" + keys[0], b"1" + keys[1], None, None]


# -- the files of adapters


@dataclass
class LoRARequest:
    lora_path: str
    lora_int_id: int = 1
    lora_name: str = "support"
    load_inplace: bool = False
    is_3d_lora_weight: bool = False


def adapter(folder, data=b"1", **config):
    write_safetensors(folder / "adapter_model.safetensors", {"lora_A": data})
    fields = {"lora_alpha": 8, "target_modules": ["k", "v"], "base_model_name_or_path": "/a"}
    (folder / "adapter_config.json").write_text(json.dumps(fields | config))
    return LoRARequest(str(folder))


def test_a_loras_digest_covers_its_weights_and_settings_but_not_its_name(tmp_path):
    usual = Loras({}).digest(adapter(tmp_path / "usual"))
    alike = adapter(tmp_path / "alike", target_modules=["v", "k"], base_model_name_or_path="/b")
    assert Loras({}).digest(LoRARequest(alike.lora_path, 2, "other")) == usual
    others = [
        Loras({}).digest(adapter(tmp_path / "weights", b"2")),
        Loras({}).digest(adapter(tmp_path / "alpha", lora_alpha=16)),
        Loras({}).digest(LoRARequest(alike.lora_path, is_3d_lora_weight=True)),
        Loras({"lora.lora_dtype": "half"}).digest(alike),
    ]
    assert len({None, usual, *others}) == 6


@pytest.mark.parametrize("way", ["in place", "removed"])
def test_a_lora_with_changed_files_is_unknown_until_it_is_loaded_anew(tmp_path, way):
    loras, lora = Loras({}), adapter(tmp_path)
    first = loras.digest(lora)
    adapter(tmp_path)
    assert loras.digest(lora) == first
    adapter(tmp_path, b"22")
    assert loras.digest(lora) is None
    loras.loaded(lora, 1 << 63)  # a worker that has this id loads nothing
    assert loras.digest(lora) is None
    if way == "removed":
        loras.removed(1)
    else:
        loras.loaded(LoRARequest(lora.lora_path, load_inplace=True), 1 << 63)
    assert loras.digest(lora) not in (None, first)


def test_a_lora_has_no_digest_if_its_folder_may_differ_from_the_loaded_weights(tmp_path):
    class FromTensors(LoRARequest):
        pass

    lora = adapter(tmp_path / "a")
    assert Loras({}).digest(FromTensors(lora.lora_path)) is None
    written_meanwhile, same_id = Loras({}), Loras({})
    written_meanwhile.loaded(lora, began_ns=0)
    assert written_meanwhile.digest(lora) is None
    assert same_id.digest(lora)
    assert same_id.digest(adapter(tmp_path / "b", b"2")) is None
    (tmp_path / "a" / "adapter_config.json").write_text("[")
    assert Loras({}).digest(lora) is None
    shutil.rmtree(tmp_path / "a")
    assert Loras({}).digest(lora) is None
