"""Checks the configuration of a joining node against the cluster. Does no I/O.

The mismatches found here are only warnings, because rolling configuration changes require that such
a node still starts. The fatal mismatches, such as a different hash scheme, are checked by
``Authority.ensure_meta``.
"""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import urlsplit

from p2pkv.cluster.metadata.records import View
from p2pkv.config import NodeConfig, config_sources
from p2pkv.config.config_sources import described
from p2pkv.host.network import is_loopback


def warnings(config: NodeConfig, view: View) -> Iterator[str]:
    """Yields a warning for each setting that has no effect, or makes the node unreachable."""
    given = config_sources.origins(config)
    if "replication_factor" in given and config.replication_factor != view.replication_factor:
        yield (
            f"{described(config, 'replication_factor')} has no effect: the cluster uses "
            f"{view.replication_factor}; `p2pkv replicas {config.replication_factor}` changes that"
        )
    if view.meta and "min_in_sync" in given and config.min_in_sync != view.meta.min_in_sync:
        yield (
            f"{described(config, 'min_in_sync')} has no effect: the cluster uses "
            f"{view.meta.min_in_sync}, which was fixed when it was created"
        )
    if is_loopback(config.bind) and not is_loopback(config.advertised):
        yield (
            f"{described(config, 'advertise')}, but this node listens on {config.bind} only: "
            "set bind, too"
        )
    if is_loopback(config.advertised) and (other := _on_another_host(config, view)):
        yield (
            f"this node advertises the loopback address {config.advertised}, but {other} seems to "
            "be on another host, and other hosts cannot reach that address: set bind to an address "
            "of this host (--bind ADDRESS, with --key-file or --insecure)"
        )


def _on_another_host(config: NodeConfig, view: View) -> str:
    """Returns the name of a node or etcd on another host, or an empty string if none is known."""
    # A configured ``host`` is only a label, so a mismatch does not prove a different machine.
    named_by_system = "host" not in config_sources.origins(config)
    for node, record in view.nodes.items():
        if any(map(_is_remote, record.control)) or (named_by_system and record.host != config.host):
            return f"node {node}"
    return next((f"etcd at {url}" for url in config.etcd.endpoints if _is_remote(url)), "")


def _is_remote(url: str) -> bool:
    try:
        return not is_loopback(urlsplit(url).hostname or "localhost")
    except ValueError:  # The record was written by hand.
        return False
