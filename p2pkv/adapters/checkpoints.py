"""The digest of a checkpoint's content, whatever its path and however it is split into files."""

from __future__ import annotations

import os
import struct
import zipfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import xxhash

from p2pkv.adapters import sampling
from p2pkv.adapters.settings import digest_of

BUDGET_BYTES = 512 << 20
"""At most this much of a checkpoint is read. A smaller one is read whole."""
READ_BYTES_MAX = 8 << 20
THREADS = 8
"""Reads of a network file system mostly wait."""
HEADER_BYTES_MAX = 100 << 20
"""The limit of the safetensors format."""
FORMATS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.gguf")
"""The file patterns of checkpoints, in the order in which engines prefer them."""
NO_WEIGHTS = ("training_args", "optimizer", "scheduler", "scaler", "rng_state")
"""Trainers leave files whose names begin so beside the weights."""
COMPANIONS = ("*processor_config.json", "*quant*.json")
"""Engines read these files too, and their content is in no configuration."""


class UnknownWeights(Exception):
    """The files do not tell what an engine has loaded. The text says why."""


class Checkpoint(NamedTuple):
    tensors: dict[str, str]
    """The digest of each tensor, by its name."""
    quota: int
    """The most bytes that were read of one tensor."""

    def digest(self) -> str:
        return digest_of(self.tensors)


class _Place(NamedTuple):
    """Where the bytes of a tensor lie."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    file: Path
    offset: int
    size: int
    whole: bool = False
    """True for a file of unknown structure, in which a sample could miss a tensor."""


class _Entry(msgspec.Struct):
    """A tensor in the header of a safetensors file."""

    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[Annotated[int, msgspec.Meta(ge=0)], int]


class _Index(msgspec.Struct):
    weight_map: dict[str, str]


def read(
    path: str | Path,
    *,
    formats: Iterable[str] = FORMATS,
    unchanged_since_ns: int | None = None,
    budget: int = BUDGET_BYTES,
) -> Checkpoint:
    """Returns the checkpoint in a folder or a file. Raises UnknownWeights.

    ``formats``: patterns of file names; the first one that matches any file counts.
    ``unchanged_since_ns``: a time of day before the engine began to load. Files that were replaced
    after it may not be the ones that it has read.
    """
    try:
        files = weight_files(Path(path), formats)
        places = [place for file in files for place in _places(file)]
        quota = sampling.quota((place.size for place in places), budget)
        with ThreadPoolExecutor(THREADS, "p2pkv-weights") as threads:
            parts = threads.map(
                lambda first: _digests(places[first::THREADS], quota), range(THREADS)
            )
            digests = {place: digest for part in parts for place, digest in part.items()}
        tensors = {place.name: digests[place] for place in places}
        if len(tensors) < len(places):  # the names of the files and the index decide between them
            tensors = {f"{place.file.name}/{place.name}": digests[place] for place in places}
            tensors |= {index.name: file_digest(index) for index in _indexes(Path(path))}
        if unchanged_since_ns is not None:
            _check_unchanged([Path(path), *files], unchanged_since_ns)
    except (OSError, ValueError, struct.error, msgspec.DecodeError, zipfile.BadZipFile) as error:
        raise UnknownWeights(f"the weights in {str(path)!r} cannot be read: {error}") from None
    return Checkpoint(tensors, quota)


def weight_files(path: Path, formats: Iterable[str] = FORMATS) -> list[Path]:
    """Returns the files that hold weights. Raises UnknownWeights if there are none, and OSError."""
    if path.is_file():
        return [path]
    for pattern in formats:
        files = {file for file in path.glob(pattern) if not file.name.startswith(NO_WEIGHTS)}
        for index in _indexes(path):
            named = set(msgspec.json.decode(index.read_bytes(), type=_Index).weight_map.values())
            in_subfolders = (path / name for name in named if "/" in name)
            files.update(file for file in in_subfolders if file.match(pattern))
        if files:
            return sorted(files)
    raise UnknownWeights(f"{str(path)!r} is no folder with weights")


def _indexes(path: Path) -> list[Path]:
    return sorted(path.glob("*.index.json"))


def _places(file: Path) -> Iterator[_Place]:
    if file.suffix == ".safetensors":
        yield from _in_safetensors(file)
    elif file.suffix != ".gguf" and zipfile.is_zipfile(file):
        yield from _in_torch_archive(file)
    else:
        yield _Place(file.name, "", (), file, 0, file.stat().st_size, whole=True)


def _in_safetensors(file: Path) -> Iterator[_Place]:
    with file.open("rb") as stream:
        (header_bytes,) = struct.unpack("<Q", stream.read(8))
        if header_bytes > HEADER_BYTES_MAX:
            raise ValueError(f"{file.name} claims a header of {header_bytes} bytes")
        header = msgspec.json.decode(stream.read(header_bytes), type=dict[str, msgspec.Raw])
    header.pop("__metadata__", None)
    begin, end = 8 + header_bytes, file.stat().st_size
    for name, text in header.items():
        entry = msgspec.json.decode(text, type=_Entry)
        low, high = entry.data_offsets
        if not low <= high <= end - begin:
            raise ValueError(f"tensor {name!r} does not lie within {file.name}")
        yield _Place(name, entry.dtype, entry.shape, file, begin + low, high - low)


def _in_torch_archive(file: Path) -> Iterator[_Place]:
    """Yields the place of each tensor in an archive of ``torch.save``.

    That is a ZIP archive with an uncompressed member for each tensor. The member with their names
    is a pickle, which is hashed and never loaded.
    """
    with zipfile.ZipFile(file) as archive, file.open("rb") as stream:
        for member in archive.infolist():
            name = member.filename.partition("/")[2]
            if name == "data.pkl" or name.startswith("data/"):
                stream.seek(member.header_offset + 26)
                name_bytes, extra_bytes = struct.unpack("<HH", stream.read(4))
                offset = stream.tell() + name_bytes + extra_bytes
                kind, size = f"crc {member.CRC}", member.compress_size
                yield _Place(f"{file.name}/{name}", kind, (), file, offset, size)


def _digests(places: Iterable[_Place], quota: int) -> dict[_Place, str]:
    return {p: sampling.tensor_digest(p.dtype, p.shape, _sample(p, quota)) for p in places}


def _sample(place: _Place, quota: int) -> Iterator[bytes]:
    number, size, step = sampling.pieces(place.size, place.size if place.whole else quota)
    with place.file.open("rb", buffering=0) as stream:
        for piece in range(number):
            at = place.offset + piece * step
            end = at + size
            while at < end:
                data = os.pread(stream.fileno(), min(end - at, READ_BYTES_MAX), at)
                if not data:
                    raise ValueError(f"{place.file.name} ends within tensor {place.name!r}")
                at += len(data)
                yield data


def _check_unchanged(paths: list[Path], since_ns: int) -> None:
    """Raises UnknownWeights if a file, or a link on the way to it, has changed since then.

    A rollout overwrites files, renames a directory, or turns a symbolic link. Each of these sets a
    ctime, which no copying tool can set back.
    """
    links = {link for path in paths for link in _links_to(path.absolute())}
    times = {path: path.stat().st_ctime_ns for path in paths}
    times |= {link: max(times.get(link, 0), link.lstat().st_ctime_ns) for link in links}
    for path, changed_ns in times.items():
        if changed_ns > since_ns:
            raise UnknownWeights(f"{str(path)!r} has changed since the engine began to start")


def _links_to(path: Path) -> Iterator[Path]:
    """Yields the symbolic links that are followed on the way to an existing path."""
    for step in (path, *path.parents):
        if step.is_symlink():
            yield step
            yield from _links_to(step.parent.resolve() / step.readlink())


def file_digest(file: str | Path) -> str:
    """Returns the digest of all bytes of a file. Raises OSError."""
    digest = xxhash.xxh3_128()
    with open(file, "rb") as stream:
        while data := stream.read(READ_BYTES_MAX):
            digest.update(data)
    return digest.hexdigest()


def companions(folder: Path, *, code: bool) -> dict[str, str]:
    """Returns by name the digests of the files beside the weights that blocks depend on.

    ``code``: the engine runs the Python files of the folder. Raises OSError.
    """
    patterns = (*COMPANIONS, "*.py") if code else COMPANIONS
    return {file.name: file_digest(file) for pattern in patterns for file in folder.glob(pattern)}


def hub_snapshot(repository: str, revision: str | None, cache: str | None = None) -> Path:
    """Returns the folder of a model in Hugging Face's cache, without asking the network.

    Raises UnknownWeights.
    """
    from huggingface_hub import constants

    home = Path(cache or constants.HF_HUB_CACHE) / "--".join(["models", *repository.split("/")])
    revision = revision or "main"
    try:
        branch = home / "refs" / revision
        folder = home / "snapshots" / (branch.read_text().strip() if branch.exists() else revision)
        if folder.is_dir():
            return folder
    except (OSError, ValueError) as error:
        raise UnknownWeights(f"{repository!r} cannot be looked up: {error}") from None
    raise UnknownWeights(f"{repository!r} is neither a folder nor in Hugging Face's cache")
