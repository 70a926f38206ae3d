"""The leases of consumer groups that were reset or removed, for `group_erasure.py`. *Pure* (scripts).

A worker that is cut off hands out work until its lease ends, although no membership names it any more. So the workers
are recorded before their membership goes. An erasure removes the records that it has outwaited, and each new record
removes some that are a day old.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import item_key
from ...model.messages import DELETE, PUT
from ...model.timelines.internal import Internal
from ..requests.records import Scan
from ..requests.single_calls import read_stored, write_one
from ..requests.spans import TimelineSpan, read_span
from ..requests.write_requests import WriteRequest
from .group_calls import Heartbeat

_KEPT_US = 86_400_000_000  # far more than the longest lease, and than a jump of the clocks that raises no alarm
_PAGE_ITEMS = 100


class FormerLeases(msgspec.Struct, array_like=True):
    """By worker its `takeover_s`, in a `generation` that was about to end."""

    table: str
    group: str
    generation: str
    takeover_s: dict[str, float]


_decode = msgspec.msgpack.Decoder(FormerLeases).decode


class LeaseRecorder:
    """Records the leases for one reset or removal of a group."""

    def __init__(self, view: View, table: str, group: str) -> None:
        self._view, self._table, self._group = view, table, group
        self._recorded: FormerLeases | None = None

    def record(self, generation: str, members: Sequence[Heartbeat]) -> Script[None]:
        """Call it before each attempt to end a membership. Only news take time, so renewals can't starve a retry."""
        view, workers = self._view, {member.worker: member.takeover_s for member in members}
        leases = FormerLeases(self._table, self._group, generation, workers)
        if not workers or leases == self._recorded:
            return
        timeline, timeout_s = _timeline(view), view.settings.timeout_s
        key = item_key(int(view.wall_s()), view.random.randbytes(8))
        yield from write_one(
            view, WriteRequest(timeline, bytes((PUT,)), [key], [msgspec.msgpack.encode(leases)]), timeout_s
        )
        self._recorded = leases
        if own := (yield from read_stored(view, [timeline], [key], timeout_s)).items[0]:  # it has the store's time
            page = yield from read_span(view, TimelineSpan(timeline, b"", b"", oldest=True), _PAGE_ITEMS, timeout_s)
            old = [
                item_key(item.timestamp, item.id) for item in page.items if item.written_us < own.written_us - _KEPT_US
            ]
            yield from remove_leases(view, old)


def read_leases(view: View) -> Script[dict[bytes, FormerLeases]]:
    """Return all records, by their keys."""
    items = yield from Scan(view, TimelineSpan(_timeline(view), b"", b"", oldest=True), _PAGE_ITEMS).all_items()
    return {item_key(item.timestamp, item.id): _decode(item.value) for item in items}


def remove_leases(view: View, keys: Sequence[bytes]) -> Script[None]:
    """Remove some records, whose leases have ended."""
    if keys:
        request = WriteRequest(_timeline(view), bytes((DELETE,)) * len(keys), list(keys), [b""] * len(keys))
        yield from write_one(view, request, view.settings.timeout_s)


def _timeline(view: View) -> bytes:
    return Internal.LEASES.timeline(view.routing.topology.buckets)
