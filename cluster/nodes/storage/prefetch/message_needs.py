"""What a replica is about to read for a message (*pure*). To cover another kind of message, add a row to `NEEDS`.

Messages are not validated yet. The functions change nothing, and may raise any error for one that is malformed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import Any

from ....model.keys import bucket_of, system_timeline
from ....model.messages import (
    APPEND,
    DELTA,
    FORWARD,
    POINT,
    Accepts,
    AskExcerpts,
    AskVersions,
    Check,
    Fetch,
    Message,
    PeerBatch,
    Settle,
    SingleMessage,
    Write,
    unpack_i64,
    unpack_u32,
)
from ....model.timelines.id_kinds import any_keyed, is_keyed, sought_ids
from ...replica.replica import Replica
from ...replica.state.needs import Need, Part
from ...replica.state.rows import TimelineMeta
from ...replica.state.sink_bounds import table_prefix_of

_WINDOWS = 16  # of a timeline


def _meta(replica: Replica, key: bytes) -> TimelineMeta | None:
    timeline = replica.core.timelines.peek(key)
    return None if timeline is None else timeline.meta()


def _absent(replica: Replica, timelines: Iterable[bytes]) -> Iterator[Need]:
    holds = replica.core.timelines.holds
    return (Need(key) for key in timelines if not holds(key))


def _check(replica: Replica, message: Check) -> Iterator[Need]:
    have, limits = unpack_i64(message.have), unpack_u32(message.limits)
    for at, key in enumerate(message.timelines):
        meta, want, bound = _meta(replica, key), message.wants[at], message.bounds[at]
        if want == POINT:
            yield Need(key, Part.ITEM, bound, meta=meta)
        elif want == FORWARD:
            yield Need(key, Part.OLDEST, bound, message.stops[at] if message.stops else b"", limits[at], meta=meta)
        elif want != DELTA:
            yield Need(key, Part.NEWEST, bound, count=limits[at], meta=meta)
        elif meta is None or meta.chosen != have[at]:
            yield Need(key, Part.CHANGES, count=limits[at], version=have[at], meta=meta)
    yield from _links(replica, message.timelines)


def _excerpts(replica: Replica, message: AskExcerpts) -> Iterator[Need]:
    for key, bound in zip(message.timelines, message.bounds, strict=True):
        yield Need(key, Part.NEWEST, bound, count=1, meta=_meta(replica, key))
    yield from _links(replica, message.timelines)
    yield from _versions(replica, AskVersions(message.others))


def _links(replica: Replica, timelines: list[bytes]) -> Iterator[Need]:
    if not (linked := replica.core.summaries.known):
        return
    timelines = [key for key in timelines if table_prefix_of(key) in linked and not replica.links.holds(bucket_of(key))]
    systems = dict.fromkeys([system_timeline(bucket_of(key)) for key in timelines])
    yield from _absent(replica, systems)
    yield from (Need(key, Part.LINKS, count=_WINDOWS) for key in timelines)


def _versions(replica: Replica, message: AskVersions) -> Iterator[Need]:
    core = replica.core
    return (Need(key) for key in message.timelines if not core.timelines.holds(key) and not core.versions.knows(key))


def _write(replica: Replica, message: Write) -> Iterator[Need]:
    if APPEND not in message.kinds and not message.by_item and not any_keyed(message.request_ids):
        yield from _absent(replica, message.timelines)
        return
    lows = list(accumulate(unpack_u32(message.counts), initial=0))
    for at, key in enumerate(message.timelines):
        meta = _meta(replica, key)
        if is_keyed(message.request_ids[at]):
            for sought in sought_ids(message.request_ids[at], message.aliases[at] if message.aliases else b""):
                yield Need(key, Part.RECEIPT, sought, meta=meta)
        if message.by_item and message.by_item[at]:
            yield Need(key, Part.ITEM, message.keys[lows[at]], meta=meta)
        elif meta is None:
            yield Need(key, Part.NEWEST, count=1) if APPEND in message.kinds[lows[at] : lows[at + 1]] else Need(key)


def _batch(replica: Replica, batch: PeerBatch) -> Iterator[Need]:
    for message in batch.messages:
        if isinstance(message, Accepts):
            yield from _absent(replica, message.timelines)
        elif isinstance(message, Fetch):
            yield Need(message.timeline, Part.CHANGES, version=message.first - 1, meta=_meta(replica, message.timeline))
        elif isinstance(message, SingleMessage) and not replica.core.timelines.holds(message.timeline):
            yield Need(message.timeline)


NEEDS: dict[type[Message], Callable[[Replica, Any], Iterable[Need]]] = {
    Check: _check,
    AskExcerpts: _excerpts,
    AskVersions: _versions,
    Settle: lambda replica, message: _absent(replica, message.timelines),
    Write: _write,
    PeerBatch: _batch,
}
