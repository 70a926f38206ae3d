"""Repairs what depends on timelines whose loss was accepted (`admin/losses.py`). *Pure* (scripts, see `effects.py`).

Such a timeline has a version above all earlier ones. It may lack any item, or have an older one in its place. This is
for a running cluster what `salvage.py` is for a backup. Each step may be repeated, and needs no other to succeed.

| timeline | what is done |
|---|---|
| an application's, or its parts | `large/repair.py`; erased items that are back are deleted again |
| of consumer groups | `consumers/repair.py` |
| the others of the store | see `REPAIRS`, which has each kind of `timelines/internal.py` |

Leases of backups are files, and policies are the Router's, so they depend on no timeline.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from ....access.chunks.notes import unannounced_request
from ....access.consumers.erasure_copies import distrust_copies
from ....access.consumers.groups import Group
from ....access.consumers.positions import STATE_TABLE
from ....access.consumers.repair import delete_erased_items, group_of, repair_group, repair_list
from ....access.large.repair import repair_large_values
from ....access.requests.records import Scan
from ....access.requests.single_calls import read_version, write_one
from ....access.requests.spans import TimelineSpan
from ....access.requests.write_requests import WriteRequest
from ....errors import TimeTierError, Unavailable
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....model.keys import (
    is_internal,
    is_parts_table,
    main_timeline,
    parts_timeline,
    split_item_key,
    split_timeline,
    table_in,
)
from ....model.messages import APPEND
from ....model.timelines.internal import Internal, kind_of
from ....model.timelines.revocation_rows import INSTANT, RevocationRow
from ...scaling.placement_log import catch_up_with_nodes
from ...sink.ownership import check_prefix, has_folders_token
from ...sink.run_record import begin_anew, compare_all_next, read_record
from ...sink.settings import SinkSettings
from ..archive.destinations import expect_any_backup


class LostItem(NamedTuple):
    """An item that was deleted, since its large value lacked parts."""

    timeline: bytes
    timestamp: int
    id: bytes


@dataclass(slots=True)
class Repairs:
    """What `repair_dependents` has done.

    `repaired`: the accepted timelines that need nothing more. `failed`: by each of the others, why; a later run may
    succeed. `erased_again`: timelines. `notes`: consequences that need no step. `advice`: steps that only an operator
    can take.
    """

    repaired: list[bytes] = field(default_factory=list)
    failed: dict[bytes, str] = field(default_factory=dict)
    lost_items: list[LostItem] = field(default_factory=list)
    erased_again: list[bytes] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    advice: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not (self.failed or self.advice)


def repair_dependents(view: View, accepted: Iterable[bytes]) -> Script[Repairs]:
    """Repair all that depends on some timelines, which are in service again. Errors are in the result."""
    repairs = Repairs()
    for timelines in _belonging_together(view, accepted):
        try:
            yield from _repair(view, timelines, repairs)
        except TimeTierError as error:
            repairs.failed.update(dict.fromkeys(sorted(timelines), error.message))
        else:
            repairs.repaired += sorted(timelines)
    repairs.notes = list(dict.fromkeys(repairs.notes))
    return repairs


def _belonging_together(view: View, accepted: Iterable[bytes]) -> list[set[bytes]]:
    """Return sets of timelines that are repaired together. Those of the store come first: the others need them."""
    sets: dict[bytes, set[bytes]] = {}
    for timeline in accepted:
        table, first = table_in(timeline), timeline
        if is_parts_table(table):
            first = main_timeline(timeline)
        elif table == STATE_TABLE and (group := group_of(view, timeline)) is not None:
            first = group.membership_timeline
        sets.setdefault(first, set()).add(timeline)
    return [sets[first] for first in sorted(sets, key=lambda first: (not is_internal(table_in(first)), first))]


def _repair(view: View, timelines: Set[bytes], repairs: Repairs) -> Script[None]:
    timeline = min(timelines)
    _, table, owner = split_timeline(timeline)
    assert table, "the loss of links is never accepted"
    if not is_internal(table):
        yield from _repair_owner(
            view, main_timeline(timeline) if is_parts_table(table) else timeline, timelines, repairs
        )
    elif table == STATE_TABLE:
        group = group_of(view, timeline)
        yield from (repair_list(view) if group is None else _repair_group(view, group, timelines, repairs))
    elif (kind := kind_of(timeline)) is None:
        raise Unavailable(f"{owner!r} belongs to a later release: run the command of that release")
    else:
        own = REPAIRS[kind]
        if own.script is not None:
            yield from own.script(view, timeline, repairs)
        repairs.notes += [own.note] if own.note else []
        repairs.advice += [own.advice] if own.advice else []


def _repair_owner(view: View, timeline: bytes, accepted: Set[bytes], repairs: Repairs) -> Script[None]:
    if timeline in accepted and (yield from delete_erased_items(view, timeline)):
        repairs.erased_again.append(timeline)
    parts = parts_timeline(timeline)
    if parts in accepted or (yield from read_version(view, parts, view.settings.timeout_s)):
        yield from repair_large_values(
            view, timeline, lambda key: repairs.lost_items.append(LostItem(timeline, *split_item_key(key)))
        )


def _repair_group(view: View, group: Group, accepted: Set[bytes], repairs: Repairs) -> Script[None]:
    title = f"group {group.name!r} of table {group.table!r}"
    if (yield from repair_group(view, group, accepted)):
        repairs.notes.append(f"{title} may get work again that it has done or skipped")
    elif group.membership_timeline in accepted:
        repairs.notes.append(f"{title} was removed, or is lost: consume(start='all') creates it without skipping work")


# ---------------------------------------------------------------- the store's own timelines


def _now_us(view: View) -> int:
    return int(view.wall_s() * 1e6)


def _repair_sink_record(view: View, _timeline: bytes, _repairing: Repairs) -> Script[None]:
    yield from begin_anew(view, SinkSettings(), _now_us(view))


def _find_dropped_files(view: View, _timeline: bytes, _repairing: Repairs) -> Script[None]:
    record, _ = yield from read_record(view, SinkSettings())
    yield from compare_all_next(view, SinkSettings(), _now_us(view), record.chunk_search)


def _search_chunks(view: View, _timeline: bytes, _repairing: Repairs) -> Script[None]:
    yield from write_one(view, unannounced_request(view.routing.topology.buckets), view.settings.timeout_s)
    yield from compare_all_next(view, SinkSettings(), _now_us(view))


def _check_claims(view: View, _timeline: bytes, repairs: Repairs) -> Script[None]:
    """Only the operator can rule out that another copy of the cluster is the owner. Raises NotOwner, which says so."""
    topology = view.routing.topology
    if topology.goal_prefix is not None:
        yield from check_prefix(view, SinkSettings(), topology.goal_cold_groups.start)
    if not (yield from has_folders_token(view, SinkSettings())):
        repairs.advice.append(
            "the folders of backups may take this cluster for a copy: take the next backup in each with --take-over"
        )


def _name_tokens(view: View, timeline: bytes, repairs: Repairs) -> Script[None]:
    """No other record tells which were revoked, and to remove them all would shut out every client."""
    names = [item.id.decode() for item in (yield from Scan(view, TimelineSpan(timeline, b"", b"")).all_items())]
    repairs.advice.append("tokens may be missing: compare `timetier token list` with your own, and create those again")
    if names:
        repairs.advice.append(
            "revoked tokens and replaced secrets may be VALID again: repeat `timetier token revoke` or `timetier token "
            f"rotate --grace 0s` for those that had one, among {', '.join(sorted(names))}"
        )


def _revoke_subjects(view: View, timeline: bytes, _repairing: Repairs) -> Script[None]:
    """After this floor, the log refuses all tokens that were issued before."""
    version = yield from read_version(view, timeline, view.settings.timeout_s)
    request = WriteRequest(timeline, bytes((APPEND,)), [INSTANT], [RevocationRow(floor=version).encode()])
    yield from write_one(view, request, view.settings.timeout_s)


class _Repair(NamedTuple):
    """What follows from the loss of an internal timeline. `note`, `advice`: see `Repairs`."""

    script: Callable[[View, bytes, Repairs], Script[None]] | None = None
    note: str = ""
    advice: str = ""


REPAIRS: Mapping[Internal, _Repair] = {
    Internal.SINK: _Repair(
        _repair_sink_record,
        "the next run of the sink compares all files with all links, and begins a round of erasure",
    ),
    Internal.DROPPED: _Repair(_find_dropped_files),
    Internal.CHUNKS: _Repair(_search_chunks),
    Internal.PREFIXES: _Repair(_check_claims),
    Internal.PLACEMENT: _Repair(lambda view, _timeline, _repairing: catch_up_with_nodes(view)),
    Internal.BACKUPS: _Repair(
        lambda view, _timeline, _repairing: expect_any_backup(view),
        "a drill may no longer be kept from its original's folder of backups",
    ),
    Internal.RESTORE: _Repair(_search_chunks),
    Internal.TOKENS: _Repair(_name_tokens),
    Internal.REVOKED: _Repair(
        _revoke_subjects,
        "where revocations may be missing, all tokens of subjects are revoked: their users have to sign in again",
    ),
    Internal.RATES: _Repair(note="links may not obey their subject's rates until it gets a new token"),
    Internal.ERASED: _Repair(
        advice="records of erased owners may be missing, so a restore may bring such owners back: take a backup now "
        "and remove the earlier ones, or repeat `timetier erase` after restoring one of those",
    ),
    Internal.ERASURES: _Repair(lambda view, _timeline, _repairing: distrust_copies(view)),
    Internal.PROBE: _Repair(),  # it has no items
    Internal.BATCHES: _Repair(
        note="a `write` that is repeated with its earlier idempotency key may fail, or store rows twice",
    ),
    Internal.DROPS: _Repair(
        note="a `drop_table` that is repeated with its earlier idempotency key may drop the table again",
    ),
    Internal.LEASES: _Repair(),  # they have run out while it was lost
    Internal.TABLES: _Repair(),  # they reserve them again
}
