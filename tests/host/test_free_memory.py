from __future__ import annotations

import math
from pathlib import Path

import pytest

from p2pkv.host.free_memory import KEPT_MAX, headroom

MIB = 1 << 20
MEMINFO = "MemTotal: 1024 kB\nMemFree: 1 kB\nMemAvailable: 512 kB\nSwapFree: 128 kB\nHugePages: 0\n"


def write(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(text)


def group_of(folder: Path, limit: str, used: int, cached: int = 0) -> None:
    stat = f"anon 5\nactive_file {cached}\ninactive_file 0\n"
    write(folder, memory__max=f"{limit}\n", memory__current=f"{used}\n", memory__stat=stat)


@pytest.fixture
def proc(tmp_path: Path) -> Path:
    write(tmp_path / "proc/self", cgroup="0::/pods/one\n")
    return tmp_path / "proc"


def test_headroom_is_that_of_the_tightest_cgroup_minus_a_reserve(
    tmp_path: Path, proc: Path
) -> None:
    groups = tmp_path / "cgroup"
    group_of(groups / "pods/one", "max", 900 * MIB)
    group_of(groups / "pods", str(1600 * MIB), 1000 * MIB, cached=50 * MIB)
    assert headroom(proc, groups) == 550 * MIB
    group_of(groups / "pods/one", str(320 * MIB), 100 * MIB)
    assert headroom(proc, groups) == 200 * MIB
    group_of(groups / "pods/one", str(320 * MIB), 310 * MIB)
    assert headroom(proc, groups) == 0


def test_in_a_container_the_root_cgroup_limits_the_headroom(tmp_path: Path, proc: Path) -> None:
    """Its path may be that of the host, and not be there."""
    group_of(tmp_path / "cgroup", str(16_384 * MIB), 0)
    assert headroom(proc, tmp_path / "cgroup") == 16_384 * MIB - KEPT_MAX


def test_cgroup_v1_limits_the_headroom(tmp_path: Path, proc: Path) -> None:
    (proc / "self/cgroup").write_text("9:cpu,cpuacct:/a\n4:memory:/a\n1:name=systemd:/b\n0::/\n")
    write(
        tmp_path / "cgroup/memory/a",
        memory__limit_in_bytes=str(160 * MIB),
        memory__usage_in_bytes=str(100 * MIB),
        memory__stat=f"total_active_file {MIB}\ntotal_inactive_file {MIB}\n",
    )
    assert headroom(proc, tmp_path / "cgroup") == 52 * MIB


def test_the_hosts_headroom_includes_free_swap(tmp_path: Path, proc: Path) -> None:
    write(proc, meminfo=MEMINFO)
    assert headroom(proc, tmp_path / "cgroup") == (512 + 128 - 64) << 10


def test_headroom_is_unlimited_if_the_proc_files_are_unreadable(tmp_path: Path, proc: Path) -> None:
    write(proc, meminfo="nonsense")
    assert headroom(proc, tmp_path / "cgroup") == math.inf
    assert headroom(tmp_path / "nowhere") == math.inf


def test_this_host_has_positive_headroom() -> None:
    assert headroom() > 0
