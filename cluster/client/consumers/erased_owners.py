"""Which owners were erased, so that no consumer gets their values, and no later group their names. *Pure* (scripts).

Consumers read the log of a single replica, which may have missed a deletion. So `timetier erase` records its version
under a digest of the name, and every portion is compared with that.

A group that existed at an erasure has to be told, even without a position for the owner: it may have done work that it
has not recorded. An empty timeline does not show which groups these were, so the record names them.

Restores consult the records too (`backup/erased_since.py`).

A timeline has one record at most, which must stay: its name and version do too, and are listed to every new group.

All records are in one timeline, which backups read. Each has a copy in its owner's
bucket, so that an owner's work needs no other storage group. Workers rely on the copies of a bucket once it is marked
as having all (`erasure_copies.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from ...errors import TimeTierError
from ...keys import bucket_of, item_key, timeline_key
from ...messages import PUT
from ...messages.deletion_summary import all_times
from ...placement.bucket_timelines import timeline_in_bucket
from ...scripting.bucket_ownership import shared_timeout_s
from ...scripting.effects import Script
from ...scripting.view import View
from ..group_calls import OwnerChanges, digest_of, unreadable
from ..spans import TimelineSpan, read_span
from ..transport.read_requests import ReadQueries
from ..transport.reads_and_writes import read_items, read_pages
from ..transport.single_calls import read_stored, write_one
from ..transport.write_requests import WriteRequest
from .positions import Place
from .sweeps import Sweep, Sweeping, clearing, next_gaps

_OWNER = b"erased"
HAS_ALL_KEY = item_key(1)
_MANY_OWNERS = 100


class ErasedOwner(msgspec.Struct, array_like=True):
    """The `version` that has emptied a timeline, and the names of the `groups` that its table had then."""

    version: int
    groups: list[str]


decode_record = msgspec.msgpack.Decoder(ErasedOwner).decode


def erased_timeline(view: View) -> bytes:
    """Return the timeline with the records of all tables."""
    return timeline_key(b"_timetier", _OWNER, view.routing.topology.buckets)


def copies_timeline(view: View, bucket: int) -> bytes:
    """Return the timeline with the copies of the records of a bucket's owners."""
    return timeline_in_bucket(b"erasures", bucket, view.routing.topology.buckets)


def _copies_of(view: View, table: str, owner: bytes) -> bytes:
    return copies_timeline(view, bucket_of(timeline_key(table.encode(), owner, view.routing.topology.buckets)))


def record_erasure(view: View, table: str, owner: bytes, erased: ErasedOwner) -> Script[None]:
    """Write the record. The groups must have been listed after the deletion."""
    value = msgspec.msgpack.encode(erased)
    # In this order, so that `copy_records` can't replace the copy by an earlier record.
    for timeline in (erased_timeline(view), _copies_of(view, table, owner)):
        request = WriteRequest(timeline, bytes((PUT,)), [record_key(table, owner)], [value])
        yield from write_one(view, request, view.settings.timeout_s)


def without_erased(
    view: View, table: str, group: str, portions: list[OwnerChanges], *, has_sweeps: bool = True
) -> Script[list[OwnerChanges]]:
    """Return the portions without erased values, and with no work for owners erased before the group was created."""
    records = yield from _find_records(view, table, [one.owner for one in portions if one.is_work or one.sweep])
    if not records:
        return portions
    checked = list(portions)
    for at, portion in enumerate(portions):
        if (record := records.get(portion.owner)) is None:
            continue
        if isinstance(record, TimeTierError):
            checked[at] = unreadable(portion.owner, portion.position, record.message)
            continue
        told = max(portion.position, Sweep.decode(portion.sweep).cleared) if portion.sweep else portion.version
        if told < record.version:
            portion = yield from _after_erasure(view, table, portion, record.version, has_sweeps)
        if not portion.position and group not in record.groups and _has_only_erasure(portion, record.version):
            portion = portion._replace(changes=[], missed_deletions=False)
        checked[at] = portion
    return checked


def _has_only_erasure(portion: OwnerChanges, erased: int) -> bool:
    """Return whether a portion tells of nothing after the version `erased`. A lowered horizon adds a version too."""
    if portion.is_long or not portion.version or any(change.kind != "clear" for change in portion.changes):
        return False
    sweep = Sweep.decode(portion.sweep)
    return portion.version == erased or (sweep.cleared == erased and not sweep.spans)


def _find_records(view: View, table: str, owners: list[bytes]) -> Script[Mapping[bytes, ErasedOwner | TimeTierError]]:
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


def _after_erasure(
    view: View, table: str, portion: OwnerChanges, erased: int, has_sweeps: bool
) -> Script[OwnerChanges]:
    """Replace a portion from before the version `erased` by one whose items come from strong reads.

    The record alone must hide nothing: after a restore from survivors, its version may be given to another write.
    """
    timeline = timeline_key(table.encode(), portion.owner, view.routing.topology.buckets)
    pages = yield from read_pages(view, ReadQueries([timeline], [b""], [1]), view.settings.timeout_s, own=True)
    if pages.errors:
        return unreadable(portion.owner, portion.position, pages.errors[0].message)
    if pages.versions[0] < erased:
        return portion
    has_items = bool(pages.items[0] or pages.more[0])
    if not has_sweeps:
        return portion._replace(version=pages.versions[0], changes=[], missed_deletions=True, is_long=has_items)
    place = Place(portion.owner, timeline, portion.position, portion.done_us)
    if not (has_items and portion.position):
        return clearing(place, Sweep(pages.versions[0], erased), has_items=has_items)
    sweep = Sweep(pages.versions[0], erased, (all_times(erased, is_whole=True),))  # gaps, which spare what is done
    return (yield from next_gaps(view, [Sweeping(place, sweep)]))[0]


def record_id(table: str, owner: bytes) -> bytes:
    """Return the id of the item that is a timeline's record."""
    return b"%b/%b" % (table.encode(), digest_of(owner))


def digest_in(record: bytes) -> bytes:
    """Return the digest of the owner in a `record_id`."""
    return record.partition(b"/")[2]


def record_key(table: str, owner: bytes) -> bytes:
    return item_key(0, record_id(table, owner))
