"""Keeps erased owners out of `Table.changes`, except for cursors that began before the erasure. *Pure* (scripts).

All records of erasures are items of one timeline (`catalog/erasure_records.py`), so their versions put them in order.
A call without a cursor reads that timeline's version before it lists anything, and every later cursor has it. An
erasure whose record is not above it had deleted the owner by then, so the caller has nothing to learn.

Consumer groups list all owners, and `without_erased` decides what their workers get.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import timeline_key
from ...model.timelines.erasures import decode_record, record_key
from ..catalog.erasure_records import erased_timeline, find_records
from ..catalog.table_changes import ChangesPage, read_changes
from ..requests.read_requests import ReadQueries
from ..requests.single_calls import read_stored, read_stored_pages, read_version


def changes_without_erased(view: View, table: bytes, cursor: str | None) -> Script[ChangesPage]:
    """Return the page after a cursor, with owners as bytes. Raises InvalidRequest, Unavailable."""
    erasures = 0
    if cursor is None:
        erasures = yield from read_version(view, erased_timeline(view), view.settings.timeout_s)
    found = yield from read_changes(view, table, cursor, erasures=erasures)
    if found.erasures and found.versions:
        for owner in (yield from _erased_by(view, table.decode(), found.versions, found.erasures)):
            del found.versions[owner]
    return found.page()


def _erased_by(view: View, table: str, versions: Mapping[bytes, int], erasures: int) -> Script[list[bytes]]:
    """Return the owners that were erased by that version of the records, and have not been written since."""
    owners, timeout_s = [], view.settings.timeout_s
    for owner, record in (yield from find_records(view, table, list(versions))).items():
        if isinstance(record, TimeTierError):
            raise record
        if versions[owner] <= record.version:
            owners.append(owner)
    if not owners:
        return []
    keys = [record_key(table, owner) for owner in owners]
    records = (yield from read_stored(view, [erased_timeline(view)] * len(keys), keys, timeout_s)).items
    erased = {
        owner: decode_record(item.value).version
        for owner, item in zip(owners, records, strict=True)
        if item is not None and item.version <= erasures
    }
    if not erased:
        return []
    # A record alone must hide nothing: after a restore from survivors, its version may be given to another write.
    timelines = [timeline_key(table.encode(), owner, view.routing.topology.buckets) for owner in erased]
    pages = yield from read_stored_pages(
        view, ReadQueries(timelines, [b""] * len(erased), [1] * len(erased)), timeout_s
    )
    return [
        owner
        for at, (owner, version) in enumerate(erased.items())
        if pages.versions[at] == version and not (pages.items[at] or pages.more[at])
    ]
