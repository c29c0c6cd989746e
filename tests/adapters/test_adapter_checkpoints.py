"""The digest of a checkpoint follows its content, and nothing else."""

import json
import os
import random
import struct
import zipfile

import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensorside import write_safetensors

from p2pkv.adapters.fingerprint import checkpoints, companions, sampling
from p2pkv.adapters.fingerprint.checkpoints import UnknownWeights

TENSORS = {
    f"layer.{n}": random.Random(n).randbytes(size) for n, size in enumerate([0, 9, 70_000] * 4)
}
SMALL_BUDGET = 40_000


def digest(path, **more):
    return checkpoints.read(path, **more).digest()


def flipped(data, at):
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.fixture
def folder(tmp_path):
    return write_safetensors(tmp_path / "model" / "model.safetensors", TENSORS)


@pytest.mark.parametrize("budget", [SMALL_BUDGET, checkpoints.BUDGET_BYTES])
def test_the_digest_ignores_path_sharding_order_metadata_and_training_files(
    folder, tmp_path, budget
):
    names, other = sorted(TENSORS, reverse=True), tmp_path / "other"
    for shard in range(3):
        tensors = {name: TENSORS[name] for name in names[shard::3]}
        write_safetensors(other / f"part-{shard}.safetensors", tensors, {"saved": "today"})
    write_safetensors(other / "optimizer.safetensors", {"momentum": b"123"})
    (other / "pytorch_model.bin").write_bytes(b"not loaded")
    assert digest(other, budget=budget) == digest(folder, budget=budget)


@pytest.mark.parametrize("name", [name for name, data in TENSORS.items() if data])
def test_a_full_digest_detects_one_flipped_bit_and_a_sampled_one_a_changed_tensor(
    folder, tmp_path, name
):
    data, file = TENSORS[name], tmp_path / "other" / "model.safetensors"
    write_safetensors(file, TENSORS | {name: flipped(data, len(data) // 3)})
    assert digest(file.parent) != digest(folder)
    for changed in (bytes(len(data)), flipped(data, max(0, len(data) - 20))):
        write_safetensors(file, TENSORS | {name: changed})
        assert digest(file.parent, budget=SMALL_BUDGET) != digest(folder, budget=SMALL_BUDGET)


def test_the_digests_of_samples_are_those_of_version_0_3(folder):
    assert digest(folder, budget=SMALL_BUDGET) == "d460c09990487bebd9da5d14fd91d168"
    write_safetensors(folder / "twin.safetensors", {"layer.1": b"again"})
    (folder / "model.safetensors.index.json").write_text('{"weight_map": {}}')
    assert digest(folder, budget=SMALL_BUDGET) == "590bf3081c95ada6a69eb896d67f97e0"


def test_swapping_tensor_names_changes_the_digest(tmp_path):
    one = write_safetensors(tmp_path / "1" / "m.safetensors", {"k": b"1", "v": b"2"})
    two = write_safetensors(tmp_path / "2" / "m.safetensors", {"k": b"2", "v": b"1"})
    assert digest(one) != digest(two)


def test_the_digest_depends_on_which_file_the_index_selects(tmp_path):
    write_safetensors(tmp_path / "a.safetensors", {"w": b"1"})
    write_safetensors(tmp_path / "sub" / "b.safetensors", {"w": b"2"})
    write_safetensors(tmp_path / "c.safetensors", {"w": b"3"})
    digests = set()
    for file in ("a.safetensors", "sub/b.safetensors", "c.safetensors"):
        index = json.dumps({"weight_map": {"w": file}})
        (tmp_path / "model.safetensors.index.json").write_text(index)
        digests.add(digest(tmp_path))
    assert len(digests) == 3


def test_no_more_is_read_than_the_budget_allows(tmp_path, monkeypatch):
    write_safetensors(tmp_path / "m.safetensors", {str(n): bytes(50_000) for n in range(1000)})
    sizes, read = [], os.preadv
    monkeypatch.setattr(os, "preadv", lambda *a: sizes.append(len(a[1][0])) or read(*a))
    assert len(checkpoints.read(tmp_path, budget=10_000_000).tensors) == 1000
    assert 9_000_000 < sum(sizes) <= 10_000_000


def test_a_torch_archives_digest_covers_all_data_through_its_checksums(tmp_path):
    def archive(name, data):
        (tmp_path / name).mkdir()
        with zipfile.ZipFile(tmp_path / name / "pytorch_model.bin", "w") as file:
            file.writestr(f"{name}/data.pkl", b"never unpickled")
            file.writestr(f"{name}/data/0", data)
            file.writestr(f"{name}/.data/serialization_id", name)
        return digest(tmp_path / name, budget=10_000)

    data = TENSORS["layer.2"]
    assert archive("a", data) == archive("b", data) != archive("c", flipped(data, 30_000))


def test_a_file_of_another_format_is_read_whole(tmp_path):
    file, data = tmp_path / "model.gguf", TENSORS["layer.2"]
    file.write_bytes(data)
    before = digest(file, budget=10_000)
    file.write_bytes(flipped(data, 30_000))
    assert digest(file, budget=10_000) != before


def with_header(header):
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff" * 20,
        b"version https://git-lfs",
        with_header([]),
        pytest.param(struct.pack("<Q", 100_005) + b'{"w":' + b"[" * 100_000, id="too deep"),
        with_header({"w": 1}),
        *(
            with_header({"w": {"dtype": "U8", "shape": [1], "data_offsets": offsets}})
            for offsets in ([0, 1 << 60], [-5, 0], [1, 0])
        ),
    ],
)
def test_a_corrupt_file_raises_an_error_that_names_its_directory(tmp_path, content):
    (tmp_path / "model.safetensors").write_bytes(content)
    with pytest.raises(UnknownWeights, match=f"the weights in '{tmp_path}' cannot be read"):
        digest(tmp_path)


@pytest.mark.parametrize(
    "path", ["s3://bucket/model", "/no/such/folder", os.path.dirname(__file__)]
)
def test_a_path_without_weights_raises_unknown_weights(path):
    with pytest.raises(UnknownWeights, match="is not a directory with weights"):
        digest(path)


def overwrite(base):
    write_safetensors(base / "v1" / "model.safetensors", {"w": b"3"})


def turn_link(base):
    (base / "current").unlink()
    (base / "current").symlink_to("v2")


def rename_folder(base):
    (base / "v1").rename(base / "v0")
    (base / "v2").rename(base / "v1")


@pytest.mark.parametrize("rollout", [overwrite, turn_link, rename_folder])
def test_a_rollout_during_an_engines_start_is_noticed(tmp_path, rollout):
    for version in (1, 2):
        write_safetensors(tmp_path / f"v{version}" / "model.safetensors", {"w": b"%d" % version})
    (tmp_path / "current").symlink_to("v1")
    (tmp_path / "model").symlink_to("current")
    started = (tmp_path / "model").lstat().st_ctime_ns
    digest(tmp_path / "model", unchanged_since_ns=started)
    while (tmp_path / "v2" / "..").stat().st_ctime_ns <= started:  # file times move in ticks
        os.utime(tmp_path)
    rollout(tmp_path)
    with pytest.raises(UnknownWeights, match="has changed since the engine was launched"):
        digest(tmp_path / "model", unchanged_since_ns=started)


def test_companion_files_include_configs_and_optionally_code(tmp_path):
    for name in ("preprocessor_config.json", "hf_quant_config.json", "model.py", "README.md"):
        (tmp_path / name).write_text(name)
    data = {"preprocessor_config.json", "hf_quant_config.json"}
    assert companions.of_model(lambda: tmp_path, code=False, since_ns=None).keys() == data
    with_code = companions.of_model(lambda: tmp_path, code=True, since_ns=None)
    assert with_code.keys() == {*data, "model.py"}


@given(st.integers(0, 1 << 40), st.integers(sampling.PIECE_BYTES_MIN, 1 << 30))
def test_sampled_pieces_fit_the_quota_and_reach_the_end_of_the_tensor(size, quota):
    number, each, step = sampling.pieces(size, quota)
    assert number * each <= quota
    assert number == 1 or step >= each
    assert size - sampling.PIECES_MAX < (number - 1) * step + each <= size
