"""Who is alive, among real processes that are killed, stopped and told to leave."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from clusters import SOON_GOSSIP, Cluster
from untimed import FOREVER_S

from p2pkv.commands.survey import ask_nodes
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.wire import NodeStats


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(nodes=3, **SOON_GOSSIP) as cluster:
        yield cluster


class Eyes:
    """Asks the nodes how they see each other."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.endpoints = {node.name: cluster.endpoint(node.name) for node in cluster}

    def stats(self, name: str) -> NodeStats:
        endpoint = self.endpoints[name]
        stats = ask_nodes(self.cluster.client_config(), [endpoint])[endpoint].stats
        assert stats is not None, name
        return stats

    def sees(self, name: str) -> dict[str, str]:
        members = self.stats(name).labels["members"].split(",")
        found = dict(m.split("=") for m in members if m)
        return {member.partition("@")[0]: status for member, status in found.items()}

    def wait(self, name: str, status: str, *by: str) -> None:
        """Until all of ``by`` see it so."""
        self.cluster.wait(
            lambda: all(self.sees(other).get(name) == status for other in by),
            f"{name} is {status} for {by}",
        )


@pytest.fixture
def eyes(cluster: Cluster) -> Eyes:
    eyes = Eyes(cluster)
    for name, *others in (("n0", "n1", "n2"), ("n1", "n0", "n2"), ("n2", "n0", "n1")):
        eyes.wait(name, "alive", *others)
    return eyes


@pytest.mark.timed
def test_a_killed_process_is_dead_for_all_others(cluster: Cluster, eyes: Eyes) -> None:
    cluster["n2"].kill()
    eyes.wait("n2", "dead", "n0", "n1")


def test_a_killed_process_is_suspected_by_its_connections_and_not_by_a_timeout() -> None:
    with Cluster(
        3, swim={"probe_interval_s": 2 * FOREVER_S, "probe_timeout_s": FOREVER_S}
    ) as cluster:
        eyes = Eyes(cluster)
        eyes.wait("n2", "alive", "n0", "n1")
        cluster["n2"].kill()
        eyes.wait("n2", "suspect", "n0", "n1")


@pytest.mark.timed
def test_a_resumed_node_detects_its_own_pause_and_refutes_its_death(
    cluster: Cluster, eyes: Eyes
) -> None:
    blamed_before = eyes.stats("n2").figures["gossip_away_total"]
    cluster["n2"].pause()
    eyes.wait("n2", "dead", "n0", "n1")
    cluster["n2"].resume()
    eyes.wait("n2", "alive", "n0", "n1")
    for name in "n0", "n1":  # With these timers, a node that waits for a core is suspected too.
        eyes.wait(name, "alive", "n2")
    figures = eyes.stats("n2").figures
    assert figures["gossip_away_total"] > blamed_before
    assert figures["gossip_refuted_total"] >= 1


def test_a_terminated_node_is_seen_as_left_and_not_as_dead(etcd: EtcdCluster) -> None:
    with Cluster(3, etcd=etcd) as cluster:
        eyes = Eyes(cluster)
        eyes.wait("n2", "alive", "n0", "n1")
        assert cluster["n2"].terminate() == 0
        eyes.wait("n2", "left", "n0", "n1")
        for name in ("n0", "n1"):
            assert not cluster[name].said("n2@1 is dead")


@pytest.mark.timed
def test_a_restarted_node_is_seen_as_alive_with_its_next_boot_number(
    cluster: Cluster, eyes: Eyes
) -> None:
    cluster["n2"].kill()
    cluster["n2"].start()
    cluster.wait(
        lambda: "n2@2=alive" in eyes.stats("n0").labels["members"].split(","), "its next life"
    )


@pytest.mark.timed
def test_healthy_nodes_send_no_fencing_heartbeats_and_little_gossip(
    cluster: Cluster, eyes: Eyes
) -> None:
    before = {name: eyes.stats(name).figures for name in eyes.endpoints}

    def all_have_probed() -> bool:
        sent = "gossip_sent_total"
        return all(eyes.stats(name).figures[sent] > before[name][sent] + 60 for name in before)

    cluster.wait(all_have_probed, "some probes")
    for name in eyes.endpoints:
        figures = eyes.stats(name).figures
        elapsed_s = figures["uptime_s"] - before[name]["uptime_s"]
        sent = figures["gossip_sent_total"] - before[name]["gossip_sent_total"]
        asked = figures["heartbeats_sent_total"] - before[name]["heartbeats_sent_total"]
        assert asked == 0
        assert sent / elapsed_s < 60, "a ping and an answer ten times a second, and some"
