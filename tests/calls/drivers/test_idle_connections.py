"""Which connections a client closes."""

from p2pkv.calls.drivers.idle_connections import IDLE_NS, PeerUse, surplus


def test_without_a_limit_only_idle_peers_are_closed():
    uses = {idle_ns: PeerUse(idle_ns, True, True) for idle_ns in (*range(1000), IDLE_NS)}
    assert surplus(uses, None) == ({IDLE_NS}, set())


def test_recently_used_and_exempt_peers_keep_their_data_connections():
    uses = {n: PeerUse(n, True, True, is_exempt=n == 999) for n in range(1000)}
    assert surplus(uses, 40) == (set(range(40, 999)), {*range(40), 999})
