"""Messages that begin a session, refuse a request, and tell a client where to go. Pure."""

# msgspec gives each instance its own copy of a default list.
# ruff: noqa: RUF012

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

from msgspec import Meta as Limit

from p2pkv.protocol.wire.fields import Body, Name, Number, Size
from p2pkv.protocol.wire.kinds import Fault
from p2pkv.types import BATCH_KEYS_MAX, Member

UCX_ADDRESS_BYTES_MAX = 64 << 10
UCX_REGION_BYTES_MAX = 16 << 20
CANCELS_MAX = 1024


class Error(Body, frozen=True):
    """Refuses a whole request. ``fault`` is a ``Fault``."""

    fault: int
    message: Annotated[str, Limit(max_length=1024)]


_NOT_ADMITTED = "no key in common: "


def key_refusal(why: str) -> Error:
    """Returns the error for a peer without the cluster's key.

    It uses the fault CLUSTER, which every version knows and none retries.
    """
    return Error(Fault.CLUSTER, _NOT_ADMITTED + why)


def is_about_key(body: Body) -> bool:
    """Returns whether ``key_refusal`` made this body."""
    return isinstance(body, Error) and body.message.startswith(_NOT_ADMITTED)


KEY_REQUIRED = key_refusal("the cluster requires its key; set key_file (P2PKV_KEY_FILE)")
ENCRYPTION_REQUIRED = key_refusal(
    "the cluster requires encryption; upgrade p2pkv, give it the key, and on a node set encrypt"
)
"""As a refusal of the key, it stops a client of any version at once, and a node at its start."""


def version_refusal(peer: str) -> Error:
    """Returns the error for a peer of version 0.1, with which this version does not work."""
    return Error(
        Fault.VERSION,
        f"{peer} runs p2pkv 0.1, which does not work with later versions than 0.2: "
        "upgrade all nodes and clients to 0.2 first",
    )


class Hello(Body, frozen=True):
    """Begins a session, whose id is the socket's routing id. The answer is WELCOME."""

    cluster: Name
    member: Member | None = None
    """A node names itself here. A client leaves it None."""
    used: Annotated[int, Limit(ge=0, lt=1 << 62)] = 0
    """The highest request number that this session has used. If the node has forgotten the session,
    a write up to this number may have run already, so the node refuses it."""


class Welcome(Body, frozen=True):
    """Answers HELLO with the node's limits and the ways to reach its data."""

    member: Member
    session_ttl_ms: int
    limits: dict[Name, int]
    """Holds the node's limits, and also its abilities and facts, such as HINTS and HOST. Clients
    ignore names that they do not know."""
    data: tuple[Name, ...] = ()
    """The endpoints for the data connection, the best one first."""
    token: Annotated[bytes, Limit(max_length=64)] = b""
    """The secret that admits this session's data connection. In a cluster with a key,
    ``transport/challenge.py`` proves it without sending it."""
    arena: tuple[Name, Size, Annotated[bytes, Limit(max_length=64)]] | None = None
    """The file, size and proof of the node's memory, for a client that can map it."""
    index: tuple[Size, Size, Name] | None = None
    """The offset and size of the published index in that file, and the clock that its times use."""
    reads: tuple[Name, Annotated[bytes, Limit(max_length=64)]] | None = None
    """This field is unused. It keeps ``ucx`` at the position where version 0.2 expects it."""
    ucx: Annotated[int, Limit(ge=0, le=2)] = 0
    """A ``paths.Ability`` that says what the node's UCX can do."""


HINTS = "hints"
"""Every node since version 0.2 announces this. A node that does not is refused."""
DISK = "disk"
"""The node has a disk tier, and accepts OFFER."""
DORMANT = "dormant"
"""The node may have values from before its restart, and accepts OFFER_VALUES."""
TOMBSTONES = "tombstones"
"""The node accepts TOMBSTONES."""
HOT = "hot"
"""The node accepts OFFER_HOT."""
USES = "uses"
"""The node accepts USED."""
PULLS = "pulls"
"""The node has RDMA, and accepts CAN_PULL, LOCATED_SNAPSHOT and the source BY_RDMA."""
OBSTACLES = "obstacles"
"""The node accepts OBSTACLE."""
ENCRYPT = "encrypt"
"""Names the node's ``Encryption``."""
HOST = "host"
"""Names a number that all processes of the node's host share, in whichever container they run."""
CLOCK_OFFSET = "clock_offset_ns"
"""Names how far the node's clock is ahead of its host's. The offset may be negative."""

KNOWS_TLS = 1
"""A flag in the head of HELLO: the client follows ENCRYPT, or the node announces it too."""


class Encryption(IntEnum):
    """What a node does about TLS on its data connections."""

    OFF = 0
    ACCEPTED = 1
    REQUIRED = 2

    @classmethod
    def of(cls, setting: bool | str) -> Encryption:
        """Returns the meaning of the setting ``encrypt``."""
        return cls.REQUIRED if setting is True else cls.ACCEPTED if setting else cls.OFF


class Cancel(Body, frozen=True):
    """Tells the node not to run these writes of one of the client's sessions, unless they have
    begun.

    The answer, PONG, confirms this. The writes themselves may still arrive on any connection.
    """

    session: Annotated[bytes, Limit(min_length=1, max_length=64)]
    requests: Annotated[list[Number], Limit(max_length=CANCELS_MAX)]


class Attach(Body, frozen=True):
    """Introduces a client's UCX engine. The answer is ATTACHED.

    Both messages carry capabilities, so they travel on control connections only.
    """

    address: Annotated[bytes, Limit(max_length=UCX_ADDRESS_BYTES_MAX)]
    region: Annotated[bytes, Limit(max_length=UCX_REGION_BYTES_MAX)]
    """Describes the client's memory that the node may write to (see ``Push``)."""


class Attached(Body, frozen=True):
    """Describes the node's UCX engine, and its arena for one-sided access."""

    address: Annotated[bytes, Limit(max_length=UCX_ADDRESS_BYTES_MAX)]
    region: Annotated[bytes, Limit(max_length=UCX_REGION_BYTES_MAX)]
    arena_bytes: Size
    hold_ms: Annotated[int, Limit(ge=1, lt=1 << 53)]
    """A token is valid for this long, counted from when its request was sent."""
    pull: bool
    """True if the node's hardware answers one-sided reads."""


class Routes(Body, frozen=True):
    """Asks for the ring, unless the node's copy is older than ``revision``. The answer is TABLE."""

    revision: int


class Table(Body, frozen=True):
    """The ring as clients need it. ``owners[b]`` indexes ``members``, or is -1 for no owner."""

    cluster_id: Name
    revision: int
    bucket_count: int
    members: list[Member]
    endpoints: list[tuple[Name, ...]]
    owners: Annotated[list[int], Limit(max_length=BATCH_KEYS_MAX)]
    generations: Annotated[list[int], Limit(max_length=BATCH_KEYS_MAX)]
    backups: Annotated[list[list[int]], Limit(max_length=BATCH_KEYS_MAX)] = []
    """Lists the other in-sync replicas of each bucket. It is empty if no bucket has any."""


class Unreached(Body, frozen=True):
    """Reports that a client cannot connect to a member (see ``client_reach``). The answer is PONG.

    It is addressed to an endpoint, and so travels on a control connection.
    """

    member: Member
