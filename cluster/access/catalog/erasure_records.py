"""Which owners were erased, and at which version, under digests of their names. *Pure* (scripts).

Consumers, `Table.changes` and restores consult the records (`consumers/erased_owners.py`, `consumers/erased_names.py`,
`backup/restore/erased_since.py`).

A timeline has one record at most, which must stay: its name and version do too, and are listed to every new group. The
ids of erasures stay too, since nobody knows of all backups.

All records are in one timeline, which backups read. Each has a copy in its owner's bucket, so that an owner's work
needs no other storage group. A bucket's copies count once it is marked as having all (`consumers/erasure_copies.py`).
The Router takes them out of the storage tier too (`router/erasure_keeper.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from ...errors import TimeTierError
from ...infra.scripting.bucket_ownership import shared_timeout_s
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import bucket_of, item_key, timeline_key
from ...model.messages import PUT
from ...model.timelines.erasures import ErasedOwner, Records, decode_record, erasures_in, record_key, rows_of_ids
from ...model.timelines.internal import Internal
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import read_items
from ..requests.records import Scan, update
from ..requests.single_calls import put_items, read_item, read_stored, read_version, write_one
from ..requests.spans import TimelineSpan, read_span
from ..requests.write_requests import WriteRequest

OUTSIDE_S = 5.0  # for which an erasure waits until its records are outside the storage tier
THE_ROUTER = "the Router"  # among the places that lack them

HAS_ALL_KEY = item_key(1)
_MANY_OWNERS = 100


def erased_timeline(view: View) -> bytes:
    """Return the timeline with the records of all tables."""
    return Internal.ERASED.timeline(view.routing.topology.buckets)


def folders_timeline(view: View) -> bytes:
    """Return the timeline with the cluster's folders of backups (`backup/archive/destinations.py`)."""
    return Internal.BACKUPS.timeline(view.routing.topology.buckets)


def copies_timeline(view: View, bucket: int) -> bytes:
    """Return the timeline with the copies of the records of a bucket's owners."""
    return Internal.ERASURES.in_bucket(bucket, view.routing.topology.buckets)


def _copies_of(view: View, table: str, owner: bytes) -> bytes:
    return copies_timeline(view, bucket_of(timeline_key(table.encode(), owner, view.routing.topology.buckets)))


def put_records(view: View, records: Records) -> Script[None]:
    """Write rows as they are."""
    return put_items(view, erased_timeline(view), 0, list(records.items()))


def record_erasure(view: View, table: str, owner: bytes, erased: ErasedOwner) -> Script[None]:
    """Write the record, unless a later erasure has. The groups must have been listed after the deletion.

    So those of the later erasure include every group that the earlier one has to tell.
    """
    owners_timeline = timeline_key(table.encode(), owner, view.routing.topology.buckets)
    # In this order, so that `copy_records` can't replace the copy by an earlier record.
    for timeline in (erased_timeline(view), _copies_of(view, table, owner)):
        attempt = partial(_keep_later, view, timeline, record_key(table, owner), erased, owners_timeline)
        erased = yield from update(view, attempt)


def _keep_later(
    view: View, timeline: bytes, key: bytes, erased: ErasedOwner, owners_timeline: bytes
) -> Script[ErasedOwner]:
    """Put a record into a timeline, unless that has a later one. Return the one that it has then."""
    timeout_s = view.settings.timeout_s
    item, version = yield from read_item(view, timeline, key, timeout_s)
    stored = None if item is None else decode_record(item.value)
    if stored is not None and stored.version > erased.version:
        # After a restore from survivors, a record may be ahead of its owner's timeline. That one is the earlier.
        reached = yield from read_version(view, owners_timeline, timeout_s)
        if stored.version <= reached:
            return stored
    if item is not None and erased.has_id and timeline == erased_timeline(view):  # it may stand for an id
        yield from put_records(view, rows_of_ids(erasures_in({item.id: item.value})))
    if stored is not None and not erased.is_of_all_tables:
        erased = msgspec.structs.replace(erased, earlier_of_all=max(erased.last_of_all, stored.last_of_all))
    request = WriteRequest(timeline, bytes((PUT,)), [key], [msgspec.msgpack.encode(erased)], version, by_item=True)
    yield from write_one(view, request, timeout_s)
    return erased


def find_records(view: View, table: str, owners: list[bytes]) -> Script[Mapping[bytes, ErasedOwner | TimeTierError]]:
    """Return the records of those owners that have one, and an error for each of whom that is unknown."""
    if not (owners and view.has_several_groups):
        return (yield from _read_records(view, table, owners))
    timelines = [_copies_of(view, table, owner) for owner in owners]
    marks = {timeline: len(owners) + at for at, timeline in enumerate(dict.fromkeys(timelines))}
    keys = [record_key(table, owner) for owner in owners] + [HAS_ALL_KEY] * len(marks)
    found = yield from read_items(view, ReadQueries([*timelines, *marks], keys), shared_timeout_s(view), own=True)
    records: dict[bytes, ErasedOwner | TimeTierError] = {}
    without_copies = []
    for at, (owner, timeline) in enumerate(zip(owners, timelines, strict=True)):
        mark = found.items[marks[timeline]]
        if error := found.errors.get(at) or found.errors.get(marks[timeline]):
            records[owner] = error
        elif mark is None or mark.version > found.versions[at]:  # the two reads may be of different versions
            without_copies.append(owner)
        elif (item := found.items[at]) is not None:
            records[owner] = decode_record(item.value)
    return records | (yield from _read_records(view, table, without_copies))


def _read_records(view: View, table: str, owners: Sequence[bytes]) -> Script[dict[bytes, ErasedOwner]]:
    """Return the records of those owners that have one. While a table has few, listing costs less than looking up."""
    timeline, timeout_s = erased_timeline(view), view.settings.timeout_s
    keys = [record_key(table, owner) for owner in owners]
    if len(keys) >= _MANY_OWNERS:
        name = table.encode()
        span = TimelineSpan(timeline, item_key(0, name + b"/"), item_key(0, name + b"0"))  # "0" follows "/"
        page = yield from read_span(view, span, _MANY_OWNERS, timeout_s)
        if page.next is None:
            values = {item_key(0, item.id): item.value for item in page.items}
            return {owner: decode_record(values[key]) for owner, key in zip(owners, keys, strict=True) if key in values}
    items = (yield from read_stored(view, [timeline] * len(keys), keys, timeout_s)).items if keys else []
    return {owner: decode_record(item.value) for owner, item in zip(owners, items, strict=True) if item}


def read_all_records(view: View) -> Script[Records]:
    """Return all rows. Those that are written meanwhile may be missing."""
    items = yield from Scan(view, TimelineSpan(erased_timeline(view), b"", b""), own=True).all_items()
    return {item.id: item.value for item in items}


def describe_lacking(lacking: Mapping[str, str]) -> list[str]:
    """Return a line for each place that has not got the record of an erasure. `lacking`: the reason of each."""
    return [
        f"{place} has not got the record of the erasure, which follows by itself: {why}. Until then a restore may "
        "bring the owner back, if the cluster is lost"
        for place, why in lacking.items()
    ]
