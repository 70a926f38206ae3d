"""Requests that append, as a client sends them."""

from __future__ import annotations

from timetier.cluster.model.messages import APPEND, Write, pack_i64, pack_u32

from groups.scripted_group import ALICE

MICROSECONDS = (1_000_000).to_bytes(4, "big")
SECONDS = (1).to_bytes(4, "big")


def appending(
    request_id: bytes,
    *values: bytes,
    timeline: bytes = ALICE,
    times: list[bytes] | None = None,
    seen: int = 0,
    if_version: int = -1,
) -> Write:
    """Return a request that appends values, by default with the time of the store."""
    return Write(
        1,
        [timeline],
        [request_id],
        pack_i64([seen]),
        pack_i64([if_version]),
        pack_u32([len(values)]),
        bytes((APPEND,)) * len(values),
        times or [MICROSECONDS] * len(values),
        list(values),
        2000,
    )


def merged(*requests: Write) -> Write:
    """Return one message with several requests."""
    return Write(
        1,
        [key for one in requests for key in one.timelines],
        [name for one in requests for name in one.request_ids],
        b"".join(one.seen for one in requests),
        b"".join(one.if_version for one in requests),
        b"".join(one.counts for one in requests),
        b"".join(one.kinds for one in requests),
        [key for one in requests for key in one.keys],
        [value for one in requests for value in one.values],
        2000,
    )
