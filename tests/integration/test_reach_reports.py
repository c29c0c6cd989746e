"""What real nodes make of a client's word that it cannot connect to them."""

from clusters import Cluster

from p2pkv import clock
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.protocol.requests import Exchange, Request
from p2pkv.protocol.wire import Kind, Unreached
from p2pkv.types import Member


def report(cluster, to, names):
    members = [Member(name, cluster.view().nodes[name].boot) for name in names]
    requests = [Request(cluster.endpoint(to), Kind.UNREACHED, Unreached(m)) for m in members]

    def operation():
        return (yield Exchange(requests, clock.monotonic() + clock.seconds(30)))

    driver = SocketDriver(cluster.client_config(), Router())
    try:
        return [answer.kind for answer in driver.run(operation())]
    finally:
        driver.close()


def primary_of(client, key):
    client.stats()
    (place,) = client.locate([key])
    return place and place.member.node


def test_a_node_reported_unreachable_sheds_buckets_only_while_no_client_uses_it():
    with Cluster(3, bucket_count=32) as cluster, cluster.client(path="tcp") as client:
        # An older ring could lead the put to n2. Asking for statistics is no use of a node.
        used = cluster.key_of("n1")
        cluster.wait(lambda: primary_of(client, used) == "n1", "the client has the last ring")
        client.put(used, b"v")
        assert report(cluster, "n0", ["n1", "n2"]) == [Kind.PONG] * 2
        cluster.wait(lambda: cluster.owned("n2") in (1, 2), "n2 gives its buckets back")
        assert cluster.view().nodes["n1"].weight == 1
        assert cluster["n2"].said("clients cannot connect to this node")

        for key in range(200):
            client.get(str(key))
        cluster.wait(lambda: cluster.owned("n2") >= 8, "n2 has its part again")
