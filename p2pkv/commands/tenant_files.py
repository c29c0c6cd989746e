"""Writes the key files with which a tenant's clients authenticate, for ``p2pkv tenants``.

It also chooses the *seeds* in those files: node addresses through which the clients find the
cluster without etcd.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from urllib.parse import urlsplit

from p2pkv.cluster.metadata.records import View
from p2pkv.commands.output import USAGE, Failure, say
from p2pkv.commands.secret_files import check_writable, write_secret
from p2pkv.config import ClientConfig, check_addresses
from p2pkv.config.config_syntax import is_host_name, scheme_of_address
from p2pkv.config.key_syntax import tenant_file_at
from p2pkv.protocol.tenants import Tenant
from p2pkv.transport.cluster_key import KeyFile, Keys, render_for_tenant

SEEDS_MAX = 16


def cluster_keys(config: ClientConfig) -> Keys:
    """Returns the cluster keys, from which tenant keys are derived. Raises Failure or
    ConfigError."""
    file = KeyFile(config.key_file)
    file.require_cluster_key()
    if None in file.keys:
        raise Failure(
            "tenants need a cluster that requires its key, and that key as key_file: see "
            "`p2pkv keys --help`",
            USAGE,
        )
    return file.keys


def next_seeds(old: Sequence[str], silent: Collection[str], nodes: Sequence[str]) -> list[str]:
    """Returns the seeds that replace ``old``. ``silent`` lists the unresponsive seeds.

    The current nodes replace unresponsive IP addresses. A host name is kept, because it may resolve
    only where the tenant's clients run.
    """
    kept = [s for s in old if s not in silent or is_host_name(urlsplit(s).hostname or "")]
    if old and len(kept) == len(old):
        return kept
    return list(dict.fromkeys((*kept, *nodes)))[: max(SEEDS_MAX, len(old))]


class TenantFiles:
    """Writes a tenant's key files. The constructor raises Failure for an unsuitable output path."""

    def __init__(
        self,
        config: ClientConfig,
        name: str,
        out: str | None,
        read_only_out: str | None,
        seeds: str | None,
    ) -> None:
        self._config, self._keys = config, cluster_keys(config)
        given = {False: out, True: read_only_out}
        self.paths = {only: os.path.expanduser(path) for only, path in given.items() if path}
        if not self.paths:
            raise Failure("specify the key file with --out or --read-only-out", USAGE)
        if len(set(map(os.path.realpath, self.paths.values()))) < len(self.paths):
            raise Failure("--out and --read-only-out must be different files", USAGE)
        self._wanted = tuple(seeds.split(",")) if seeds else ()
        if self._wanted:
            check_addresses("--client-seeds", self._wanted, ("tcp",))
        for path in self.paths.values():
            check_writable(path)
        self._old = {only: self._seeds_in(path, name, only) for only, path in self.paths.items()}

    def _seeds_in(self, path: str, name: str, read_only: bool) -> list[str]:
        """Returns the seeds in the existing key file at ``path``, if there is one.

        Raises Failure if its cluster, tenant or read-only flag differs, so that an unrelated file
        is never overwritten.
        """
        if not os.path.exists(path) or not os.path.getsize(path):
            return []
        old, cluster = tenant_file_at(path), self._config.cluster
        if not old or (old.cluster, old.tenant, old.read_only) != (cluster, name, read_only):
            raise Failure(
                f"{path} exists, and is not that kind of key file for tenant {name}: choose "
                "another path",
                USAGE,
            )
        return [seed for seed in old.seeds if scheme_of_address(seed) == "tcp"]

    def write(self, tenant: Tenant, view: View) -> None:
        """Writes the files. Raises Failure."""
        nodes = sorted(record.control[0] for record in view.nodes.values() if record.control)
        for read_only, path in self.paths.items():
            seeds = self._wanted or self._follow(path, self._old[read_only], nodes)
            content = render_for_tenant(self._keys, self._config.cluster, tenant, read_only, seeds)
            try:
                write_secret(path, content)
            except Failure as e:
                raise Failure(
                    f"{e}; the cluster has the key, and `p2pkv tenants key {tenant.name}` writes it"
                ) from None

    def _follow(self, path: str, old: Sequence[str], nodes: Sequence[str]) -> list[str]:
        silent = self._silent([seed for seed in old if seed not in nodes])
        seeds = next_seeds(old, silent, nodes)
        if silent:
            say(
                f"p2pkv: warning: no node responds at {', '.join(silent)}; the seeds of {path} "
                f"are now {', '.join(seeds)}, and --client-seeds sets others"
            )
        return seeds

    def _silent(self, seeds: Sequence[str]) -> list[str]:
        """Returns the seeds at which no node responds. A seed may be a name or a load balancer."""
        from p2pkv.cluster.discovery.seeds import resolve_blocking
        from p2pkv.commands import survey
        from p2pkv.protocol.requests import Nowhere

        found = {seed: resolve_blocking([seed], self._config.timeout_s) for seed in seeds}
        places = {seed: () if isinstance(f, Nowhere) else f for seed, f in found.items()}
        responses = survey.ask_nodes(self._config, [p for some in places.values() for p in some])
        return [seed for seed in seeds if not any(responses[p].stats for p in places[seed])]
