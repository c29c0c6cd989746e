"""What is said of a cluster of three, and of what happens to it."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from p2pkv.clock import seconds
from p2pkv.cluster.etcd.terms import IF_HOST_IS_LOST
from p2pkv.cluster.membership.members import Alive, Dead, Left, Suspect
from p2pkv.cluster.metadata.records import (
    BucketRecord,
    EtcdHistory,
    Meta,
    NodeRecord,
    NodeSizing,
    Restart,
    Versioned,
    View,
    registered,
)
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.protocol.wire import NodeStats, Usage
from p2pkv.server.monitoring.engines import KEPT_MAX, Engines, local_fraction, merged
from p2pkv.server.monitoring.event_log import EventLog
from p2pkv.server.monitoring.findings import findings, slow_etcd
from p2pkv.server.monitoring.observation import Observation
from p2pkv.server.monitoring.overview import disk_in_words, overview
from p2pkv.server.monitoring.reports import EngineUsage, NodeReport, NodeResponse
from p2pkv.types import Member

B = Member("b", 1)
SILENT = NodeResponse(None, "refused", unconnected=True)


def record(nodes, assigned="", epoch=1, generation=1):
    members = tuple(Member(node, 1) for node in nodes)
    place = {"primary": members[0], "in_sync": members, "assigned": tuple(assigned or nodes)}
    return Versioned(BucketRecord(epoch=epoch, generation=generation, **place), 1)


def a_view():
    return View(
        meta=Meta(bucket_count=3, hash_scheme="h", cluster_id="f", replication_factor=2),
        nodes={node: NodeRecord(boot=1, control=(node,)) for node in "abc"},
        buckets=dict(enumerate(map(record, ("ab", "bc", "ca")))),
    )


def seen(view=None, **nodes):
    """For each node its answer, or the labels, figures and fields of its report that differ."""

    def said(node, given):
        if isinstance(given, NodeResponse):
            return given
        report = NodeReport(**{k: v for k, v in given.items() if k in NodeReport.__struct_fields__})
        labels = {"serving": "true", "version": "1", "host": "h", **given}
        return NodeResponse(NodeStats(Member(node, 1), labels, given), report=report)

    return Observation("x", view or a_view(), {n: said(n, nodes.get(n, {})) for n in "abc"})


def trips(**to):
    return {"round_trips_s": {f"{node}@1": ms / 1e3 for node, ms in to.items()}}


LOST = {"without_etcd": True, "etcd_contact_age_s": 7}
OFFERED = {"rates": {"refused_peers": 1, "wrong_keys": 1}}
OTHER_KEY = NodeResponse(None, "no key in common", refuses=True, wants_key=True)
LACKING = {"copies_missing": 5, "copies_found_missing": 2}
HUNGRY = {"shm_free_bytes": 100, "memory_limit_bytes": 90, "memory_reserved_bytes": 10}
RESTORED = EtcdHistory(mark="m", base=1000, provisional=True)
WITH_IDLE_VOTER = replace(RESTORED, idle_voters=(Member("d", 1),))
RDMA = {"ucx": "rdma"}
DOWN = RDMA | {"rdma_routes_down": 2, "rdma_fallbacks": {"b@1": "why", "c@1": "why"}}
BY_TCP = RDMA | {"rates": {"large_tcp_bytes": 9e6, "bytes_by_ucx": 1e6}}
YOUNG = {"uptime_s": 1}
UNPLACED = replace(a_view(), buckets={})
B_IS_BACK = replace(a_view(), nodes=a_view().nodes | {"b": NodeRecord(boot=2, control=("b",))})


def b_again(uptime_s):
    labels = {"serving": "true", "version": "1"}
    return NodeResponse(NodeStats(Member("b", 2), labels, {"uptime_s": uptime_s}))


EFFECTS = ["error 1 bucket has no primary", "warning 2 buckets have fewer than 2 copies"]


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (seen(), []),
        (seen(a={"keys": "1,none"}, b={"keys": "1"}), ["note a key rotation is unfinished on a:"]),
        (seen(a={"rates": {"refused_peers": 1}}), ["note peers without the key"]),
        (seen(a=OFFERED), ["note peers with a different key are being rejected by a"]),
        (
            seen(a={"keys": "2,1"}, b={"keys": "2,1"}, c={"keys": "1"} | OFFERED),
            ["note the new key 2 has not reached c"],
        ),
        (
            seen(b=OTHER_KEY, a={"dead": [B]}),
            ["error b is running with a different cluster key", *EFFECTS],
        ),
        (
            seen(b=NodeResponse(None, "full", refuses=True)),
            ["error b rejected the status request: full", *EFFECTS],
        ),
        (seen(b=SILENT, a={"members": "b@1=suspect"}), ["error b is not responding", *EFFECTS]),
        (seen(b=SILENT, a={"dead": [B]}), ["error b died", *EFFECTS]),
        (seen(a={"dead": [B]}), []),
        (
            seen(replace(a_view(), history=RESTORED), b=SILENT, a={"dead": [B]}),
            ["error b died", EFFECTS[0], "error 2 buckets wait for b", EFFECTS[1]],
        ),
        (
            seen(replace(a_view(), history=WITH_IDLE_VOTER), b=SILENT, a={"dead": [B]}),
            ["error b died", EFFECTS[0], "error 2 buckets wait for b@1 and d@1", EFFECTS[1]],
        ),
        (seen(a={"dead": [Member("d", 1)]}), ["warning d died"]),
        (seen(b=SILENT, a={"members": "b@1=alive"}), ["error b is unreachable"]),
        (seen(b={"version": "2"}), ["warning versions differ (1 on a and c; 2 on b)"]),
        (
            seen(a={"version": "0.10.0"}, b={"version": "0.9.0"}),
            ["warning versions differ (0.9.0 on b; 0.10.0 on a; 1 on c)"],
        ),
        (
            seen(a=trips(b=60, c=1), c=trips(b=40, a=1)),
            ["warning b responds slowly to its peers (50 ms"],
        ),
        (seen(a=trips(b=60, c=1), c=trips(b=1, a=1)), []),
        (seen(a=trips(b=60, c=50), c=trips(b=60, a=50)), []),
        (seen(a=LOST, b=LOST, c=LOST), ["warning no node has reached etcd for 7 s"]),
        (seen(a=LOST | {"serving": "false"}), ["error a is fenced", "warning etcd has not resp"]),
        (seen(a=LOST | {"stalled": 1}), ["error a cannot serve 1", "warning etcd has not resp"]),
        (seen(a=HUNGRY, b=HUNGRY), ["warning /dev/shm on h is 60 B too small for a and b"]),
        (seen(a=HUNGRY, b=HUNGRY | {"shm_device": 2}), []),
        (seen(a={"memory_missing_bytes": 5}), ["warning a cannot allocate 5 B"]),
        (
            seen(a={"metadata_bytes": 9, "metadata_limit_bytes": 10}),
            ["warning a evicts values because its key metadata"],
        ),
        (seen(a={"rates": {"refused_puts": 1}}), ["warning a is rejecting puts"]),
        (
            seen(a={"rates": {"refused_puts": 1, "refused_pins": 1}}),
            ["warning a is rejecting pins"],
        ),
        (
            seen(a={"rates": {"evictions": 1000, "out_of_order_evictions": 5}}),
            ["warning a evicts recent values"],
        ),
        (seen(a={"rates": {"evictions": 10_000, "out_of_order_evictions": 5}}), []),
        (seen(a={"rates": {"evictions": 1, "out_of_order_evictions": 0.1}}), []),
        (seen(a={"rates": {"tenant/t/refused_memory": 1}}), ["note puts of tenant t are rejected"]),
        (seen(a={"rates": {"tenant/t/refused_quota": 1}}), ["note hard pins of tenant t"]),
        (seen(a={"copies_missing": 2}), ["note 2 values lack a copy"]),
        (seen(a=LACKING | {"objects": 8}), ["note 2 values lack a copy"]),
        (seen(a=LACKING | {"objects": 7}), ["warning 2 values lack a copy"]),
        (seen(a={"copies_in_use_missing": 1}), ["warning 1 value in use lacks a copy"]),
        (seen(a={"buckets_lacking_pins": 1}), ["warning 1 bucket has a backup that lacks hard"]),
        (seen(a={"hard_pins_softened": 2}), ["warning a has softened 2 hard pins"]),
        (seen(a={"hard_pins_softened_total": 2}), []),
        (seen(a={"hard_pins_evicted_total": 1}), ["warning a has evicted 1 value after"]),
        (seen(a={"objects_corrupt_total": 1}), ["warning a has dropped 1 corrupt value"]),
        (seen(a={"disk_errno": 28}), ["warning a has disabled its disk tier (ENOSPC)"]),
        (seen(a={"disk_over_budget": 1}), ["note a has used up its disk write budget"]),
        (seen(a={"rates": {"disk_skipped": 1}}), ["note a evicts values before they are written"]),
        (seen(a={"load_ratio": 1, "load_mean_ratio": 0.9}), ["warning network or threads are"]),
        (seen(a={"load_ratio": 1}, b={"load_mean_ratio": 1}), []),
        (seen(a={"load_unreported": 1}), ["note load balancing ignores a"]),
        (seen(a={"disk_too_large_total": 1}), ["warning a received values too large"]),
        (seen(a={"disk_corrupt_total": 2}), ["warning a has found 2 corrupt blocks"]),
        (seen(a=RDMA, b=RDMA, c=RDMA), []),
        (seen(a=RDMA, b=RDMA), ["note RDMA is off on c, but"]),
        (seen(a=DOWN | {"rdma_fallbacks": {}}, b=RDMA, c=RDMA), []),
        (
            seen(a=DOWN | {"rdma_fallbacks": {"b@1": "why", "c@1": "why"}}, b=RDMA, c=RDMA),
            ["warning RDMA from a to b and c is down (why)"],
        ),
        (seen(a={"rdma_unavailable": 1}, b=RDMA, c=RDMA), ["warning RDMA could not be started"]),
        (seen(a=BY_TCP, b=RDMA, c=RDMA), ["warning clients move large values by TCP"]),
        (seen(a=BY_TCP, b=RDMA), ["note RDMA is off on c", "note clients move large values"]),
        (seen(a=BY_TCP | {"ucx": "none"}), []),
        (seen(a=RDMA | {"rates": {"large_tcp_bytes": 9e3}}, b=RDMA, c=RDMA), []),
        (
            seen(a=RDMA | {"rates": {"large_tcp_bytes": 9e6, "bytes_by_ucx": 1e7}}, b=RDMA, c=RDMA),
            [],
        ),
        (seen(a=YOUNG, b=YOUNG, c=YOUNG), []),
        (
            seen(UNPLACED, a=YOUNG, b=YOUNG, c=YOUNG),
            ["warning a, b and c are starting, and 3 buckets have no primary yet"],
        ),
        (seen(UNPLACED, a=YOUNG, b=YOUNG, c={"uptime_s": 31}), ["error 3 buckets have no primary"]),
        (seen(a=YOUNG, b=SILENT, c=YOUNG), ["error b is not responding", *EFFECTS]),
        (
            seen(B_IS_BACK, a={"dead": [B]}, b=b_again(1)),
            ["warning b is starting, and 1 bucket has no primary yet", EFFECTS[1]],
        ),
        (seen(B_IS_BACK, b=b_again(31)), EFFECTS),
        (seen(a={"hidden_from_clients": 1}), ["warning clients cannot connect to a"]),
        (
            seen(replace(a_view(), copies=4)),
            ["warning 3 buckets have fewer than 4 copies: start 1"],
        ),
    ],
)
def test_findings(cluster, expected):
    for finding, begins in zip(findings(cluster), expected, strict=True):
        assert f"{finding.level} {finding}".startswith(begins)
        assert finding.remedy


@pytest.mark.parametrize(
    ("figures", "ending"),
    [
        ({"objects": 3}, "now hold 6 values in memory"),
        ({"memory_recovered_total": 100}, "recovered 200 values in memory"),
        (
            {"memory_recovered_total": 1, "disk_recovered_total": 4},
            "recovered 2 values in memory and 8 values on disk",
        ),
    ],
)
def test_the_note_on_reset_buckets_counts_the_recovered_values(figures, ending):
    view = a_view()
    view.buckets[0] = record("ab", generation=2)
    (note,) = findings(seen(view, a=figures, b=figures))
    assert str(note) == (
        "1 bucket has been reset or reopened since the cluster was created, "
        f"and the running nodes {ending}"
    )


@pytest.mark.parametrize(
    ("sizing", "copies", "disk", "remedy"),
    [
        (NodeSizing(is_automatic=False), 1, 0, "unset `weight`"),
        (NodeSizing(is_automatic=True), 3, 0, "give it more memory"),
        (NodeSizing(is_automatic=True), 2, 0, None),
        (None, 1, 1000, None),
    ],
)
def test_a_share_far_above_a_nodes_capacity_is_a_warning(sizing, copies, disk, remedy):
    view = replace(a_view(), copies=copies)
    for node, memory in zip("abc", (100, 100, 10), strict=True):
        view.nodes[node] = replace(view.nodes[node], capacity_bytes=memory, sizing=sizing or UNSET)
    found = [f for f in findings(seen(view, c={"disk_limit_bytes": disk})) if f.topic == "memory"]
    assert [f.remedy.startswith(remedy) for f in found] == ([True] if remedy else [])
    assert all("c is assigned 33.3% of the buckets but has 4.8%" in f.message for f in found)


def with_one_copy():
    return replace(a_view(), copies=1, buckets=dict(enumerate(map(record, "abc"))))


def test_during_an_etcd_outage_its_remedy_comes_first_and_is_the_only_one():
    fenced = LOST | {"serving": "false", "dead": [B], "load_unreported": 1}
    first, *rest = findings(seen(with_one_copy(), a=fenced, b=SILENT, c=fenced))
    assert first.remedy.endswith(f"wait if etcd's host is rebooting; {IF_HOST_IS_LOST}")
    assert {"b died", "1 bucket has no copy on a running node"} <= set(map(str, rest))
    assert not any(finding.remedy for finding in rest)


def test_a_take_over_is_advised_until_etcd_drops_an_unresponsive_node():
    view = with_one_copy()
    assert findings(seen(view, b=SILENT))[1].remedy.endswith(IF_HOST_IS_LOST)
    del view.nodes["b"]
    assert findings(seen(view, b=SILENT))[0].remedy.endswith("`p2pkv forget b`")


@pytest.mark.parametrize(
    ("boots", "opinions", "is_named"),
    [
        ({"d": 2}, ("alive", "alive"), True),
        ({"d": 3}, ("alive", "alive"), True),  # It was forgotten.
        ({"d": 1}, ("alive", "alive"), False),  # It has only just registered.
        ({"d": 2}, ("alive", "left"), False),
        ({"d": 2}, ("alive", "suspect"), False),
    ],
)
def test_a_node_that_runs_on_without_its_registration_is_named(boots, opinions, is_named):
    a, b = ({"members": f"c@1=alive,d@2={opinion}"} for opinion in opinions)
    found = findings(seen(replace(a_view(), boots=boots | {"c": 1}), a=a, b=b))
    assert [f.message.startswith("d is running but has lost") for f in found] == [True] * is_named


def test_the_host_of_etcd_is_named_by_a_node_that_reaches_it():
    view = a_view()
    view.nodes["b"] = NodeRecord(boot=1, control=("tcp://[fd00::2]:1",), host="heir")
    former, present = ({"etcd_url": f"https://[fd00::{n}]:2"} for n in (1, 2))
    assert overview(seen(view, a=former | LOST, b=present))["etcd"]["host"] == "heir"
    assert overview(seen(view, a=former))["etcd"]["host"] == "fd00::1"
    assert overview(seen(view))["etcd"] is None
    (away,) = findings(seen(a=former | LOST, b=LOST, c=LOST))
    assert "host fd00::1 is lost, run `p2pkv init --take-over`" in away.remedy


def test_disks_are_summed_where_nodes_have_them():
    disk = {"disk_limit_bytes": 400, "disk_value_bytes": 30, "disk_blocks": 2}
    shown = overview(seen(a=disk, b=disk))
    assert [node["disk_blocks"] for node in shown["nodes"]] == [2, 2, None]
    assert disk_in_words(shown["totals"]).startswith("60 B of 800 B; 4 values")


def test_the_overview_reports_balancing_moves_and_hot_copies():
    holder = {"hot_copies": 2, "hot_copies_bytes": 50}
    shown = overview(seen(a={"hot_keys": 2, "buckets_balanced_total": 1}, b=holder, c=holder))
    assert shown["balance"] == (
        "1 bucket moved to balance the load; 4 extra copies of 2 hot keys, using 100 B"
    )
    assert overview(seen())["balance"] == ""


def test_only_a_slow_etcd_produces_a_finding():
    assert [len(list(slow_etcd(s))) for s in (0.005, 0.5)] == [0, 1]


def test_the_eta_of_moves_follows_their_completion_rate():
    view = a_view()
    view.buckets |= {0: record("a"), 1: record("bc", "cb")}
    moves = overview(seen(view, a={"settled_per_s": 0.1}, b={"moves_queued": 3}))["moves"]
    assert moves["message"] == "1 to repair, 4 to move; about 50 s left"


def test_the_planner_counts_unassigned_moves_as_queued():
    view, planner = a_view(), Planner(PlannerLimits(settle_s=0))
    view.nodes["b"] = replace(view.nodes["b"], draining=True)
    changes = planner.step(view, registered(view), (), 0)
    assert planner.queued(view) == len(changes) >= 2
    view.buckets |= {change.bucket: Versioned(change.record, 2) for change in changes}
    assert planner.queued(view) == 0


@pytest.fixture
def event_log():
    made = EventLog(Member("c", 1), a_view())
    assert told(made, 0) == ["c joined"]
    return made


def told(event_log, at_s, *news, **conditions):
    for one in news:
        event_log.hear(one, seconds(at_s))
    return [event.message for event in event_log.tick(seconds(at_s), at_s, **conditions)]


def test_a_death_is_one_event_and_the_healing_another(event_log):
    assert told(event_log, 1, Suspect(B)) == ["b is not responding"]
    failover = {0: record("a", "ab"), 1: record("c", "bc", epoch=2)}
    assert told(event_log, 1.4, failover)[0] == "bucket 1 failed over from b@1 to c@1"
    assert told(event_log, 2, failover) == []
    told(event_log, 5, Dead(B))
    told(event_log, 10, {0: record("a", "ac"), 1: record("c", epoch=2)})
    told(event_log, 11, {0: record("ac")})
    assert event_log.settled_per_s(seconds(13)) == 0.5
    told(event_log, 13, {1: record("ca", epoch=2)})
    assert [event.message for event in event_log.events][1:] == [
        "b died; its 1 bucket was served again after 0.4 s",
        "healed: all buckets are served and fully replicated, 12 s after the failure",
    ]
    assert event_log.dead == [B]
    told(event_log, 4000)
    assert event_log.dead == []


def test_repeated_bucket_moves_merge_into_one_event(event_log):
    for turn in range(50):
        old, new = ("ab", "ba") if turn % 2 == 0 else ("ba", "ab")
        told(event_log, 10 * turn, {0: record(old, new)}, {0: record(new)})
        assert told(event_log, 10 * turn + 5) == ["1 bucket move completed"]
    kept = [event.message for event in event_log.events]
    assert kept == ["c joined", "50 bucket moves completed"]


def test_no_healed_event_is_logged_while_copies_are_missing(event_log):
    told(event_log, 1, Dead(B), {0: record("a"), 1: record("c", epoch=2)})
    assert not event_log.counts["healed"]


def test_a_node_that_leaves_or_recovers_is_not_listed_as_dead(event_log):
    assert told(event_log, 1, Suspect(B), Alive(B)) == []
    told(event_log, 2, Dead(B))
    assert told(event_log, 62, Alive(B)) == ["b is responding again after 60 s"]
    assert told(event_log, 63, Suspect(B), Left(B)) == ["b left"]
    assert event_log.dead == []


def test_time_spent_fenced_accumulates(event_log):
    assert told(event_log, 1, fenced=True) == [
        "c is fenced, so it limits what it serves; restore its access to etcd"
    ]
    assert told(event_log, 3, fenced=False) == ["c is no longer fenced after 2 s"]
    told(event_log, 10, fenced=True)
    assert event_log.spent_s("fenced", seconds(11)) == 3


def test_the_local_fraction_is_by_bytes_and_leaves_out_reports_that_count_none():
    older = EngineUsage("a", "", {"loaded_keys": 9})
    remote = EngineUsage("a", "", {"loaded_bytes": 100, "local_bytes": 0})
    local = EngineUsage("b", "", {"loaded_bytes": 300, "local_bytes": 300})
    assert local_fraction(merged([older])) is None
    assert local_fraction(merged([older, remote])) == 0
    assert local_fraction(merged([older, remote, local])) == 0.75


def test_the_engines_that_are_busy_now_are_shown():
    engines, today = Engines(), seconds(86400)
    engines.take(Usage("yesterday's", "", {"found_keys": 1 << 40}), 0)
    for n in range(KEPT_MAX + 1):
        engines.take(Usage(str(n), "", {"found_keys": n, "unknown": 1}), today)
    shown = [engine.fingerprint for engine in engines.busiest(today)]
    assert shown == [str(KEPT_MAX - n) for n in range(50)]


@pytest.mark.parametrize("copies", [1, 2])
def test_a_restarting_node_leaves_the_health_ok(copies):
    view = a_view()
    view.copies, view.boots["b"], view.restarts["b"] = copies, 1, Restart(boot=1, until=1300)
    del view.nodes["b"]
    view.buckets = {0: record("a", "ab"), 1: record("c", "bc", epoch=2), 2: record("ca")}
    if copies == 1:
        view.buckets = dict(enumerate(map(record, "abc")))
    answers = {node: said for node, said in seen(a={"dead": [B]}).answers.items() if node != "b"}
    shown = overview(Observation("x", view, answers, time=1000))
    assert (shown["health"], shown["gone"]) == ("ok", {})
    assert shown["restarting"] == {"b@1": {"left_s": 300}}
    assert shown["moves"]["message"] == "nothing to move or repair now"
    assert shown["findings"][
        0
    ].message == "b is restarting, and the cluster will wait for another 5 min" + (
        "; 1 bucket is not served until it is back" * (copies == 1)
    )


def test_a_node_reports_which_buckets_it_recovered_even_if_they_were_reset_early():
    me, view = Member("a", 2), a_view()
    reset = replace(record("a", epoch=2, generation=2).record, primary=me, in_sync=(me,))
    view.buckets = dict.fromkeys(range(3), Versioned(reset, 2))
    event_log = EventLog(me, view)
    event_log.note_start(dict.fromkeys(range(3), record("a")))
    event_log.record_recovery({0: 7, 1: 0}, time=0)
    assert told(event_log, 0) == [
        "a recovered 2 buckets with 7 values",
        "1 bucket was reset to empty: the values on a@1 were lost",
    ]


def test_only_a_bucket_reset_on_another_node_counts_as_lost():
    view = a_view()
    view.boots["b"], view.restarts["b"] = 1, Restart(boot=1)
    event_log = EventLog(Member("c", 1), view)
    assert "b is stopping for a warm restart" in told(event_log, 0)
    told(event_log, 1, {1: record("b", epoch=2, generation=2)})
    assert event_log.counts["bucket_reset"] == event_log.counts["values_lost"] == 0
    told(event_log, 2, {1: record("c", epoch=3, generation=3)})
    assert event_log.counts["bucket_reset"] == event_log.counts["values_lost"] == 1
    view.restarts.clear()
    overdue = "b did not return within its restart_timeout_s, so the cluster stopped waiting for it"
    assert overdue in told(event_log, 3)


def test_removed_stranded_and_unkept_memory_are_reported():
    empty = {"memory_not_kept": "it was killed"}
    nodes = {"a": {"memory_file_removed": 1}, "b": {"memory_stranded_bytes": 1 << 30}, "c": empty}
    removed, stranded, not_kept = findings(seen(**nodes))
    assert (removed.level, stranded.level, not_kept.level) == ("warning", "warning", "note")
    assert "restart the node" in removed.remedy
    assert "p2pkv memory --free" in stranded.remedy
    assert not_kept.message.endswith("because it was killed")
    assert findings(seen(c=empty | {"uptime_s": 4000})) == []


def test_transports_are_summed_over_nodes():
    new = RDMA | {"bytes_by_transport": {"ucx": 300, "shm": 100, "tcp": 0}}
    shown = overview(seen(a=new, b=RDMA | {"replicated_by_rdma_bytes_total": 5}))
    assert [node["transport"] for node in shown["nodes"]] == ["rdma", "rdma", "tcp"]
    assert shown["transports"]["message"] == (
        "RDMA on 2 of 3 nodes; gets and puts so far 75.0% by RDMA, 25.0% by shared memory; "
        "replication so far 100.0% by RDMA"
    )
    lately = overview(seen(a=new | {"rates": {"bytes_by_tcp": 9}}))
    assert "gets and puts now 100.0% by TCP" in lately["transports"]["message"]


@pytest.mark.parametrize(("uptime_s", "health"), [(1, "warning"), (31, "error")])
def test_the_first_backups_of_a_new_cluster_are_awaited_for_a_while(uptime_s, health):
    view = replace(a_view(), buckets={i: record(node) for i, node in enumerate("abc")})
    view.meta = replace(view.meta, min_in_sync=2)
    nodes = {node: {"uptime_s": uptime_s} for node in "abc"}
    assert overview(seen(view, **nodes))["health"] == health


def test_a_backup_that_lacks_hard_pins_counts_as_under_replicated():
    assert seen().buckets.short_of_copies == 0
    assert seen(a={"buckets_lacking_pins": 1}).buckets.short_of_copies == 1


def test_a_node_that_is_too_old_is_an_error():
    view = a_view()
    view.nodes["b"] = replace(view.nodes["b"], protocol=0)
    (found,) = findings(seen(view))
    assert (found.level, found.message[:23]) == ("error", "b runs a release of p2p")
