"""Starts and watches one member's etcd process, as ``rules`` decides."""

from __future__ import annotations

import logging
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from p2pkv.errors import AuthorityUnavailable
from p2pkv.etcd_member import admin, rules
from p2pkv.etcd_member.addresses import SETUP_URL, Address, announcing_empty, is_empty
from p2pkv.host.orphans import dying_with_parent

log = logging.getLogger("p2pkv.etcd_member")

PAUSE_S = 1.0
SILENCE_MAX_S = 60.0
"""An etcd that does not come up or does not answer for this long is started again."""
STOP_TIMEOUT_S = 10.0
LOST_CHECKS = 3
"""How often in a row a cluster must look lost. A starting etcd replays earlier lists of members."""


@dataclass(frozen=True)
class Supervisor:
    """Keeps member number ``me`` of ``members`` running."""

    program: Path
    members: Sequence[Address]
    me: int
    bind: str
    data: Path
    root_password: str = field(repr=False)
    nodes_password: str = field(repr=False)

    @property
    def _joined(self) -> Path:
        """The data count only with this file, so an interrupted start leaves an empty member."""
        return self.data / "joined"

    @property
    def _local(self) -> Address:
        return Address(f"[{self.bind}]" if ":" in self.bind else self.bind)

    @property
    def _others(self) -> dict[int, Address]:
        return {number: member for number, member in enumerate(self.members) if number != self.me}

    def run(self) -> NoReturn:
        while True:
            try:
                if self._joined.exists():
                    with self._etcd(self._local.client_url, range(rules.SIZE)) as etcd:
                        self._watch(etcd)
                elif serving := self._wait_while_empty():
                    self._join(serving)
                else:
                    self._create()
            except AuthorityUnavailable as e:
                log.warning("%s; trying again", e)
                time.sleep(PAUSE_S)

    def _wait_while_empty(self) -> Address | None:
        """Returns a member of the cluster to join, or None if this member is to create one."""
        with suppress(FileNotFoundError):
            shutil.rmtree(self.data)
        log.info("this member has no data; it waits until the others serve, or have none either")
        with announcing_empty(self.members[self.me], self.bind):
            while not rules.may_create(self.me, self._empty()):
                serving = self._serving()
                if serving and rules.may_join(self.me, self._listed(serving)):
                    return serving
                time.sleep(PAUSE_S)
        return None

    def _create(self) -> None:
        log.info("no member has data, so this one creates a new cluster")
        with self._etcd(SETUP_URL, [self.me], state="new") as etcd:
            _wait_until_healthy(etcd, SETUP_URL)
            admin.require_passwords(SETUP_URL, self.root_password, self.nodes_password)
        self._joined.touch()

    def _join(self, serving: Address) -> None:
        log.info("joining the cluster of %s", serving.host)
        url = self.members[self.me].peer_url
        former_id = admin.members(serving.peer_url).get(url)
        urls = admin.replace_member(serving.client_url, self.root_password, url, former_id)
        with self._etcd(self._local.client_url, self._numbers(urls)) as etcd:
            _wait_until_healthy(etcd, self._local.client_url)
            self._joined.touch()
            self._watch(etcd)

    def _watch(self, etcd: subprocess.Popen[bytes]) -> NoReturn:
        """Raises AuthorityUnavailable once etcd has to be started again, with or without data."""
        answered, lost = time.monotonic(), 0
        while etcd.poll() is None:
            time.sleep(PAUSE_S)
            if not self._joined.exists():
                raise AuthorityUnavailable(f"{self.data} was deleted")
            try:
                listed = self._listed(self._local)
            except AuthorityUnavailable:
                if time.monotonic() - answered > SILENCE_MAX_S:
                    raise
                continue
            answered = time.monotonic()
            healthy = admin.is_healthy(self._local.client_url)
            lost = lost + 1 if not healthy and rules.is_lost(listed, self._empty()) else 0
            if lost >= LOST_CHECKS:
                self._joined.unlink()
                raise AuthorityUnavailable("too few members have data, so all start without")
        # etcd ends by itself if its data are damaged, or if it is no longer a member.
        if etcd.returncode >= 0 and (self._serving() or self._empty()):
            self._joined.unlink(missing_ok=True)
        raise AuthorityUnavailable(f"etcd has ended with code {etcd.returncode}")

    def _empty(self) -> set[int]:
        return {number for number, member in self._others.items() if is_empty(member)}

    def _serving(self) -> Address | None:
        return next((m for m in self._others.values() if admin.is_healthy(m.client_url)), None)

    def _listed(self, asked: Address) -> set[int]:
        return self._numbers(list(admin.members(asked.peer_url)))

    def _numbers(self, peer_urls: Sequence[str]) -> set[int]:
        return {n for n, member in enumerate(self.members) if member.peer_url in peer_urls}

    @contextmanager
    def _etcd(
        self, client_url: str, cluster: Iterable[int], state: str = "existing"
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Runs etcd during the block. If it finds data, it ignores ``cluster`` and ``state``."""
        own = self.members[self.me]
        initial = ",".join(f"member-{n}={self.members[n].peer_url}" for n in cluster)
        command = [
            str(self.program),
            f"--name=member-{self.me}",
            f"--data-dir={self.data}",
            f"--listen-client-urls={client_url}",
            f"--listen-peer-urls={self._local.peer_url}",
            f"--advertise-client-urls={own.client_url}",
            f"--initial-advertise-peer-urls={own.peer_url}",
            f"--initial-cluster={initial}",
            f"--initial-cluster-state={state}",
            f"--initial-cluster-token={secrets.token_hex(16)}",
            "--pre-vote=true",
            "--auto-compaction-retention=30m",
            "--snapshot-count=10000",  # This bounds the log that etcd keeps in memory.
            "--bcrypt-cost=4",  # The passwords are random, and all nodes may log in at once.
        ]
        with subprocess.Popen(command, preexec_fn=dying_with_parent()) as etcd:
            try:
                yield etcd
            finally:
                etcd.terminate()  # A leader hands over before it ends.
                with suppress(subprocess.TimeoutExpired):
                    etcd.wait(STOP_TIMEOUT_S)
                etcd.kill()


def _wait_until_healthy(etcd: subprocess.Popen[bytes], client_url: str) -> None:
    deadline = time.monotonic() + SILENCE_MAX_S
    while not admin.is_healthy(client_url):
        if etcd.poll() is not None or time.monotonic() > deadline:
            raise AuthorityUnavailable("etcd has not come up")
        time.sleep(PAUSE_S / 5)
