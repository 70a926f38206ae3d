"""Reads and writes of stored items that raise their errors, for scripts. *Pure*."""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import MIN_TIMESTAMP, item_key, timestamp_floor
from ...model.messages import PUT
from ...model.timelines.packed_items import Item
from .read_requests import ItemResults, PageResults, ReadQueries
from .reads_and_writes import read_items, read_pages, write
from .write_requests import WriteRequest

_AT_ONCE = 1_000


def write_one(view: View, request: WriteRequest, timeout_s: float, *, any_time: bool = False) -> Script[int]:
    """Apply a request, and return its version."""
    (outcome,) = yield from write(view, [request], timeout_s, any_time=any_time)
    if isinstance(outcome, TimeTierError):
        raise outcome
    return outcome


def write_all(view: View, requests: Sequence[WriteRequest]) -> Script[list[int]]:
    """Apply any number of requests, and return their versions."""
    versions = []
    for start in range(0, len(requests), _AT_ONCE):
        for outcome in (yield from write(view, requests[start : start + _AT_ONCE], view.settings.timeout_s)):
            if isinstance(outcome, TimeTierError):
                raise outcome
            versions.append(outcome)
    return versions


def put_items(view: View, timeline: bytes, timestamp: int, items: Sequence[tuple[bytes, bytes]]) -> Script[None]:
    """Put any number of items, each an id and a value."""
    for start in range(0, len(items), _AT_ONCE):
        ids, values = zip(*items[start : start + _AT_ONCE], strict=True)
        request = WriteRequest(timeline, bytes((PUT,)) * len(ids), [item_key(timestamp, one) for one in ids], [*values])
        yield from write_one(view, request, view.settings.timeout_s)


def read_stored(view: View, timelines: list[bytes], keys: list[bytes], timeout_s: float) -> Script[ItemResults]:
    """Read items as they are stored. These reads don't count as an application's."""
    found = yield from read_items(view, ReadQueries(timelines, keys), timeout_s, own=True)
    if found.errors:
        raise found.errors[min(found.errors)]
    return found


def read_item(view: View, timeline: bytes, key: bytes, timeout_s: float) -> Script[tuple[Item | None, int]]:
    """Return one item as it is stored, and the version of its timeline."""
    found = yield from read_stored(view, [timeline], [key], timeout_s)
    return found.items[0], found.versions[0]


def read_stored_pages(view: View, queries: ReadQueries, timeout_s: float) -> Script[PageResults]:
    """Read pages as they are stored. These reads don't count as an application's."""
    found = yield from read_pages(view, queries, timeout_s, own=True)
    if found.errors:
        raise found.errors[min(found.errors)]
    return found


def read_version(view: View, timeline: bytes, timeout_s: float) -> Script[int]:
    empty_page = ReadQueries([timeline], [timestamp_floor(MIN_TIMESTAMP)], [1])
    return (yield from read_stored_pages(view, empty_page, timeout_s)).versions[0]
