"""Maps results and errors to Mooncake's return codes. Does no I/O."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any

from p2pkv import errors
from p2pkv.errors import P2PKVError


class ErrorCode(enum.IntEnum):
    """The error codes of Mooncake that this package returns, under Mooncake's names."""

    OK = 0
    INTERNAL_ERROR = -1
    NO_AVAILABLE_HANDLE = -200
    INVALID_KEY = -400
    INVALID_PARAMS = -600
    REPLICA_IS_NOT_READY = -703
    OBJECT_NOT_FOUND = -704
    OBJECT_ALREADY_EXISTS = -705
    TRANSFER_FAIL = -800
    CHECKSUM_MISMATCH = -801
    RPC_FAIL = -900
    RPC_TIMEOUT = -901


class InvalidKey(errors.InvalidArgument):
    """A key that the store does not accept."""


class NotSetUp(errors.InvalidArgument):
    """``setup`` has not been called, has failed, or the store was closed."""


class UncertainWeights(errors.InvalidArgument):
    """An engine's block is not saved, since the weights that computed it are not known."""


_CODES: list[tuple[type[P2PKVError], ErrorCode]] = [
    (errors.Miss, ErrorCode.OBJECT_NOT_FOUND),
    (InvalidKey, ErrorCode.INVALID_KEY),
    (errors.InvalidArgument, ErrorCode.INVALID_PARAMS),
    (errors.OutOfMemory, ErrorCode.NO_AVAILABLE_HANDLE),
    (errors.DeadlineExceeded, ErrorCode.RPC_TIMEOUT),
    (errors.CorruptValue, ErrorCode.CHECKSUM_MISMATCH),
    (errors.Conflict, ErrorCode.REPLICA_IS_NOT_READY),
    (errors.NotEnoughReplicas, ErrorCode.REPLICA_IS_NOT_READY),
    (errors.DeviceError, ErrorCode.TRANSFER_FAIL),
    (errors.Unreachable, ErrorCode.RPC_FAIL),
    (errors.Stalled, ErrorCode.RPC_FAIL),
    (errors.Indeterminate, ErrorCode.RPC_FAIL),
    (errors.AuthorityUnavailable, ErrorCode.RPC_FAIL),
    (errors.TooManyOpenFiles, ErrorCode.RPC_FAIL),
    (errors.ClusterMismatch, ErrorCode.RPC_FAIL),
    (errors.PermissionDenied, ErrorCode.RPC_FAIL),
    (errors.ProtocolError, ErrorCode.RPC_FAIL),
    (errors.ClosedClient, ErrorCode.RPC_FAIL),
    (errors.ForkedClient, ErrorCode.RPC_FAIL),
]


def code_of(error: P2PKVError) -> int:
    """Returns Mooncake's code for an error."""
    return int(next((code for kind, code in _CODES if isinstance(error, kind)), -1))


def codes(outcomes: Iterable[Any]) -> list[int]:
    """Returns the code of each outcome that is an error, and 0 for any other."""
    return [code_of(o) if isinstance(o, P2PKVError) else 0 for o in outcomes]


def put_codes(outcomes: Iterable[Any], if_absent: bool) -> list[int]:
    """Returns the codes of puts. An upsert that cannot replace a write-once value is an error."""
    kept = 0 if if_absent else int(ErrorCode.OBJECT_ALREADY_EXISTS)
    results = []
    for outcome in outcomes:
        if isinstance(outcome, P2PKVError):
            results.append(code_of(outcome))
        else:
            results.append(kept if outcome == 0 else 0)
    return results


def sizes(outcomes: Iterable[Any]) -> list[int]:
    """Returns each outcome's number of bytes, or the code of its miss or error."""
    results = []
    for outcome in outcomes:
        if isinstance(outcome, int):
            results.append(outcome)
        elif outcome is None:
            results.append(int(ErrorCode.OBJECT_NOT_FOUND))
        else:
            results.append(code_of(outcome))
    return results
