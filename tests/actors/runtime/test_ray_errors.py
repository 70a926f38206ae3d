"""No text of Ray gets into a reason."""

from __future__ import annotations

import pytest
from ray import exceptions
from timetier.cluster.base.support.error_reasons import root_cause
from timetier.cluster.errors import Unavailable

RAW = 'RpcError: RPC error: Socket closed rpc_code: 14 {"worker": "0a1b"}\nmore'


def raised(cause: Exception) -> exceptions.RayTaskError:
    return exceptions.RayTaskError("status", f"Traceback\n  {RAW}\n{type(cause).__name__}: {cause}", cause)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (exceptions.ActorUnavailableError(RAW, None), "its process has ended, or can't be reached"),
        (exceptions.ActorDiedError(), "its process has ended"),
        (exceptions.ActorDiedError(raised(ValueError("bad"))), "it can't start: ValueError: bad"),
        (exceptions.ActorUnschedulableError(RAW), "Ray has no machine for it"),
        (exceptions.OutOfMemoryError(RAW), "Ray has ended its process, because the machine was short of memory"),
        (exceptions.NodeDiedError(RAW), "Ray has lost its machine"),
        (exceptions.GetTimeoutError(RAW), "no response in time"),
        (exceptions.RaySystemError(RAW), "Ray's head does not respond, or has failed"),
        (raised(Unavailable("the disk is full")), "the disk is full"),
        (raised(exceptions.NodeDiedError(RAW)), "Ray has lost its machine"),
        (raised(KeyError("x")), "KeyError: 'x'"),
        (MemoryError(), "MemoryError"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_error_is_told_in_our_words(error: Exception, reason: str) -> None:
    assert root_cause(error) == reason
