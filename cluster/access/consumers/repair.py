"""Makes the state of consumer groups usable again after a loss was accepted. *Pure* (scripts, see `effects.py`).

Each of its timelines may then lack any item, or have an older one in its place. Work may come again, so positions may
be lost. But none may be skipped, which takes these steps. All of them may be repeated.

| damaged | would be | becomes |
|---|---|---|
| a partition's record | no work for the whole group | that of the group, without positions |
| pending entries | owners that stay behind | all owners are compared again |
| the membership | gone, or of another generation | that of the partitions, without workers and cursors |
| the list of groups | a group that erasure and backups miss | complete |
| an owner's timeline | items that `timetier erase` had deleted | deleted again, by the record of the erasure |
"""

from __future__ import annotations

from collections.abc import Set
from functools import partial

from ...errors import VersionConflict
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import bucket_prefix, item_key, owner_in, split_timeline
from ...model.messages import DELETE
from ...model.timelines.erasures import decode_record, record_id
from ...model.timelines.packed_items import Item
from ..catalog.erasure_records import erased_timeline
from ..catalog.timeline_listing import list_timelines
from ..requests.records import Scan, update
from ..requests.single_calls import read_item, write_one
from ..requests.spans import TimelineSpan
from ..requests.write_requests import WriteRequest, wipe_of
from .former_leases import LeaseRecorder
from .group_calls import Progress
from .group_erasure import await_recalls, recall_work
from .groups import Group, GroupState
from .membership import Membership
from .positions import STATE_TABLE, OtherGeneration, PartitionRecord

_PAGE = 1_000


def group_of(view: View, timeline: bytes) -> Group | None:
    """Return the group that a timeline of `STATE_TABLE` belongs to; None for the list of groups."""
    names = owner_in(timeline).decode().split("/")
    return Group(view, *names[:2]) if len(names) > 1 else None


def repair_list(view: View) -> Script[None]:
    """List each group that has a membership. Raises the store's errors."""
    cursor = bucket_prefix(0)
    while cursor:
        found, cursor = yield from list_timelines(view, STATE_TABLE, b"", cursor, _PAGE, brief=True)
        for listed in found:
            group = group_of(view, listed.timeline)
            if group is not None and listed.timeline == group.membership_timeline:
                state = yield from group.read()
                if state.membership is not None and not state.is_listed:
                    yield from group.add_to_list()


def repair_group(view: View, group: Group, accepted: Set[bytes]) -> Script[bool]:
    """Repair a group, of whose timelines these were `accepted`. Return whether it exists. Raises the store's errors."""
    if group.membership_timeline in accepted:
        leases = LeaseRecorder(view, group.table, group.name)
        yield from update(view, partial(_repair_membership, group, accepted, leases))
    state = yield from update(view, partial(_repair_state, view, group), repeat_on=(VersionConflict, OtherGeneration))
    if state.membership is None:
        return False
    if not state.is_listed:
        yield from group.add_to_list()
    yield from group.notify_workers()
    return True


def _repair_membership(group: Group, accepted: Set[bytes], leases: LeaseRecorder) -> Script[None]:
    """Replace the membership by what the partitions tell of it: they follow it in each creation, reset and removal."""
    positions, state = group.positions, (yield from group.read())
    found, states = state.membership, (yield from positions.states(range(positions.count)))
    intact = {
        its.record for timeline, its in zip(positions.timelines, states, strict=False) if timeline not in accepted
    }
    records = {record for record in intact or {its.record for its in states} if record is not None}
    if intact == {None}:
        if found is not None and found.is_ready:  # so it was removed since
            yield from group.remove()
        return
    if not records and found is None and not state.is_listed:
        return
    fresh = group.new_membership("now" if any(record.is_skipping for record in records) else "all")
    if len(records) == 1 and None not in intact and fresh.start == "all":  # else workers prepare it anew
        fresh.generation = records.pop().generation
        fresh.is_ready = True
    if found is not None:
        fresh.created_us = found.created_us
        yield from leases.record(found.generation, [worker.heartbeat for worker in found.workers])
    yield from group.write(fresh, state.version)


def _repair_state(view: View, group: Group) -> Script[GroupState]:
    """Make the partitions and the cursors agree with the membership. Return the state that was found."""
    state = yield from group.read()
    if (membership := state.membership) is None or not membership.is_ready:
        yield from group.align_partitions(membership, state.version)
    else:
        yield from _repair_partitions(group, membership)
    if membership is not None:
        yield from update(view, partial(_compare_all_owners, group, membership.generation))
    return state


def _repair_partitions(group: Group, membership: Membership) -> Script[None]:
    """Give each partition the record of a ready group. Raises VersionConflict, OtherGeneration."""
    positions, record = group.positions, PartitionRecord(membership.generation)
    states = yield from positions.states(range(positions.count))
    outdated = {partition: state for partition, state in enumerate(states) if state.record != record}
    # After the partitions: they may belong to a later generation by now.
    if (present := (yield from group.read()).membership) is None or present.generation != membership.generation:
        raise OtherGeneration
    if not (yield from positions.replace(outdated, record)):
        raise VersionConflict(f"a partition of group {group.name!r} has changed")
    # An entry that was deleted may be back. Saving its owner removes it, if the position has reached it.
    pending = yield from positions.all_pending(membership.generation)
    yield from positions.save(membership.generation, [Progress(entry.owner) for entry in pending])


def _compare_all_owners(group: Group, generation: str) -> Script[None]:
    """Drop the cursors: they have passed owners whose pending entries or positions may be lost."""
    state = yield from group.read()
    if (membership := state.membership) is None or membership.generation != generation:
        raise OtherGeneration
    for assignment in membership.assignments:
        assignment.cursor = None
        assignment.claim = state.version + 1  # so its worker begins anew, and doesn't store the cursor that it has
    yield from group.write(membership, state.version)


def delete_erased_items(view: View, timeline: bytes) -> Script[bool]:
    """Delete the items of an application's timeline that are from before its erasure. Return whether it had any.

    Raises the store's errors.
    """
    _, table, owner = split_timeline(timeline)
    key, timeout_s = item_key(0, record_id(table.decode(), owner)), view.settings.timeout_s
    record, _ = yield from read_item(view, erased_timeline(view), key, timeout_s)
    if record is None:
        return False
    erased = decode_record(record.value)

    def is_erased(item: Item) -> bool:
        # After a restore from survivors, the record's version may have been given to a later write.
        return item.version < erased.version and item.written_us <= record.written_us

    def attempt() -> Script[bool]:
        scan, old, has_others = Scan(view, TimelineSpan(timeline, b"", b"")), list[bytes](), False
        while page := (yield from scan.next_page()):
            old += [item_key(item.timestamp, item.id) for item in page.items if is_erased(item)]
            has_others |= not all(map(is_erased, page.items))
        version = scan.version
        if has_others:
            for start in range(0, len(old), _PAGE):
                keys = old[start : start + _PAGE]
                request = WriteRequest(timeline, bytes((DELETE,)) * len(keys), keys, [b""] * len(keys), version)
                version = yield from write_one(view, request, timeout_s)
        elif old:
            version = yield from write_one(view, wipe_of(timeline, version), timeout_s)
            recalling = recall_work(view, owner, {table.decode(): version}, of_all_tables=erased.is_of_all_tables)
            yield from await_recalls(view, (yield from recalling))
        return bool(old)

    return (yield from update(view, attempt))
