"""Reads what owners have got after their positions. *Pure* (scripts, see `effects.py`).

A chosen entry is final, so one replica that has it is enough. Replicas also keep the entries that have left the log
(`replica/state/kept_changes.py`). Where none has the next one, the items take the place of those that are missing: each
knows the version that wrote it, in every tier. `sweeps.py` hands out the deletions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import count, repeat
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from ...base.support.majority import is_majority
from ...errors import Unavailable
from ...infra.scripting.bucket_ownership import shared_timeout_s
from ...infra.scripting.effects import Script, side_by_side
from ...infra.scripting.replicas import Query, ask_any, outcome_of
from ...infra.scripting.view import View
from ...model.blocks.link import horizon_key
from ...model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    bucket_of,
    split_item_keys,
    split_timeline,
    system_timeline,
    table_in,
    timeline_hash,
    timestamp_floor,
)
from ...model.messages import (
    KEPT_CHANGES,
    PUT,
    QUARANTINED,
    STALE,
    WIPE,
    AskEntries,
    AskLaterRows,
    FoundEntries,
    LaterRows,
    TimelineChanges,
    WatchedEntry,
    pack_i64,
)
from ...model.messages.deletion_summary import DeletionSummary
from ...model.timelines.heads import length_of
from ...model.timelines.packed_items import Item
from ..catalog.drop_links import read_links
from ..requests.changes import Change, changes_of
from ..requests.columns import has_head
from ..requests.item_refusals import text_if_utf8
from ..requests.read_requests import ReadQueries
from ..requests.reads_and_writes import read_items, read_pages
from .group_calls import OwnerChanges, Wanted, unreadable
from .positions import Place
from .sweeps import OwnerToSweep, Sweep, clearing, joined_times, new_sweep, next_gaps

BATCH_CHANGES, BATCH_BYTES = 1_000, 8 << 20  # a batch ends with the version that reaches one of these
_SHORT_ITEMS = 100  # a timeline of up to so many items is read whole, together with others
_GAP_BYTES = 200
_NO_ITEMS = timestamp_floor(MIN_TIMESTAMP)


class OwnerBeyondLog(NamedTuple):
    """An owner whose changes come from its items, up to the version `last` at most.

    `sweep`: None if nothing was deleted or lost. `must_clear`: its "clear" has not been handed out. Without
    `knows_deletions` the caller has no sweeps.
    """

    place: Place
    last: int = MAX_TIMESTAMP
    sweep: Sweep | None = None
    must_clear: bool = False
    knows_deletions: bool = True


def read_batches(
    view: View, places: Sequence[Place], asked: Mapping[bytes, Wanted]
) -> Script[tuple[list[OwnerChanges], list[OwnerBeyondLog]]]:
    """Return the next batches from the logs, and the owners that are beyond theirs. The cold tier is not needed.

    It covers as many owners as fit, and one at least. All must be behind. Large values are heads.
    """
    begun = {place: Sweep.decode(state) for place in places if (state := asked[place.owner].sweep)}
    beyond = [
        OwnerBeyondLog(place, sweep.through, sweep) for place, sweep in begun.items() if sweep.through > place.position
    ]
    if swept := {owner.place for owner in beyond}:
        places = [place for place in places if place not in swept]
    with_deletions = any(asked[place.owner].sweep is not None for place in places)
    found, problems = yield from read_entries(view, places, with_deletions=with_deletions)
    logged = [(place, log) for place in places if (log := found.get(place.timeline)) and log.outcome != STALE]
    horizons = yield from _horizons(view, [log for _, log in logged])
    batches = []
    for place, entries in logged:
        if isinstance(horizon := horizons.get(bucket_of(place.timeline), MIN_TIMESTAMP), str):
            batches.append(unreadable(place.owner, place.position, horizon))
        else:
            batches.append(_from_log(place, entries, horizon))
    stale = [(place, log) for place in places if (log := found.get(place.timeline)) and log.outcome == STALE]
    beyond += [_beyond(place, log, asked[place.owner]) for place, log in stale]
    if problems:
        # After a crash no replica may know that the next entry was chosen. A strong read finds out.
        queries = ReadQueries(list(problems), [_NO_ITEMS] * len(problems), [1] * len(problems))
        yield from read_pages(view, queries, shared_timeout_s(view), own=True)
    batches += [unreadable(owner, at, problems[key]) for owner, key, at, *_ in places if key in problems]
    return batches, beyond


def _beyond(place: Place, log: TimelineChanges, asked: Wanted) -> OwnerBeyondLog:
    if asked.sweep is None or not log.deletions:
        return OwnerBeyondLog(place, knows_deletions=False)
    summary = DeletionSummary.decode(log.deletions)
    sweep = new_sweep(summary, place.position, was_tried=asked.was_tried)
    if log.is_lost:  # the sweep remembers that for the later batches
        sweep = replace(sweep or Sweep(summary.through), is_lost=True)
    return OwnerBeyondLog(place, summary.through, sweep, must_clear=bool(sweep and sweep.cleared))


def _knowledge(log: TimelineChanges) -> tuple[bool, bool, int, int, int, bool]:
    """Rank the answers of replicas: by entries, by how soon these resume, and by what they know of deletions."""
    summary = DeletionSummary.decode(log.deletions)
    return (
        log.outcome != STALE,
        log.resumes,
        -log.version * log.resumes,
        -summary.unknown,
        summary.through,
        not log.is_lost,
    )


def bytes_of(batch: OwnerChanges) -> int:
    """Return the size of the whole values of a batch, or of the bounds of its gaps."""
    if batch.sweep and batch.missed_deletions:
        return sum(_GAP_BYTES + 2 * len(change.id) for change in batch.changes)
    values = [change.value for change in batch.changes]
    return sum(map(length_of, values) if has_head(values) else map(len, values))


def read_entries(
    view: View, places: Sequence[Place], *, only_times: bool = False, with_deletions: bool = False
) -> Script[tuple[dict[bytes, TimelineChanges], dict[bytes, str]]]:
    """Return by timeline its next entries, or none if no log has them any more; and why the others can't be read.

    A timeline is in neither if the answer had no room for it. The options are those of `AskEntries`. A place
    with `since_us` gets kept entries too, and no gap that only a minority has seen.
    """
    found: dict[bytes, TimelineChanges] = {}
    problems: dict[bytes, str] = {}
    is_suspect = cache(view.is_suspect)
    orders = {place: sorted(view.routing.storage_order(place.timeline), key=is_suspect) for place in places}
    left, replicas = list(places), view.routing.topology.storage_replicas
    has_kept = KEPT_CHANGES.is_open(view.routing.topology.cluster_version)
    gaps, silences = Counter[bytes](), dict[bytes, str]()
    for attempt in range(replicas):
        asked: dict[str, list[Place]] = {}
        for place in left:
            asked.setdefault(orders[place][attempt], []).append(place)
        if not asked:
            break
        options = only_times, with_deletions, has_kept
        queries = {node: Query(_query(its, *options), FoundEntries) for node, its in asked.items()}
        answers = yield from side_by_side([outcome_of(query(view, node)) for node, query in queries.items()])
        left = []
        for (node, its), answer in zip(asked.items(), answers, strict=True):
            if isinstance(answer, Unavailable):
                problems.update((place.timeline, answer.message) for place in its)
                silences.update((place.timeline, answer.message) for place in its if has_kept and place.since_us)
                left += its
                continue
            for place, log in zip(its, answer.timelines, strict=False):
                if log.entries or log.puts or log.outcome == STALE:
                    gaps[place.timeline] += log.outcome == STALE
                    earlier = found.get(place.timeline)
                    found[place.timeline] = log if earlier is None else max(log, earlier, key=_knowledge)
                if not (log.entries or log.puts):
                    why = "has a timeline in quarantine" if log.outcome == QUARANTINED else "lacks a version so far"
                    problems.setdefault(place.timeline, f"{node} {why}")
                    left.append(place)
            for place in its[len(answer.timelines) :]:  # a replica that was not asked may have a longer log
                found.pop(place.timeline, None)
                problems.pop(place.timeline, None)
    for timeline, why in silences.items():  # one replica may have lost or dropped what the silent one keeps
        if timeline in found and found[timeline].outcome == STALE and not is_majority(gaps[timeline], replicas):
            del found[timeline]
            problems[timeline] = why
    return found, {timeline: problem for timeline, problem in problems.items() if timeline not in found}


def _query(places: Sequence[Place], only_times: bool, with_deletions: bool, has_kept: bool) -> AskEntries:
    positions = pack_i64([place.position for place in places])
    since_us = min([place.since_us for place in places]) if has_kept else 0  # any of one group will do
    timelines = [place.timeline for place in places]
    return AskEntries(timelines, positions, only_times, not only_times, with_deletions, since_us)


def _horizons(view: View, found: Sequence[TimelineChanges]) -> Script[dict[int, int | str]]:
    """Return by bucket below which time items have expired, or why that is unknown. See "Expiry" in `watch.py`."""
    if not found:
        return {}
    table = table_in(found[0].timeline)
    policy = view.routing.topology.policy(table.decode())
    has_retention = policy is None or policy.retention > 0
    buckets = sorted({bucket_of(log.timeline) for log in found if has_retention or log.horizon != MIN_TIMESTAMP})
    if not buckets:
        return {}
    queries = ReadQueries(list(map(system_timeline, buckets)), [horizon_key(table)] * len(buckets))
    read = yield from read_items(view, queries, shared_timeout_s(view), own=True)
    pairs = zip(buckets, read.items, strict=True)
    horizons = {bucket: int.from_bytes(item.value, "little", signed=True) for bucket, item in pairs if item is not None}
    return horizons | {buckets[index]: error.message for index, error in read.errors.items()}


def _from_log(place: Place, found: TimelineChanges, horizon: int) -> OwnerChanges:
    owner, version, size = text_if_utf8(place.owner), place.position, 0
    changes: list[Change] = []
    entries: Iterable[WatchedEntry] = found.entries
    if (puts := found.puts) is not None:
        (timestamps, ids), versions = split_item_keys(puts.keys), count(version + 1)
        if min(timestamps) < horizon or has_head(puts.values):
            rows = zip(versions, puts.written, puts.keys, puts.values, strict=False)
            entries = (WatchedEntry(at, written, bytes((PUT,)), [key], [value]) for at, written, key, value in rows)
        else:
            columns = (
                repeat(owner, BATCH_CHANGES),
                versions,
                repeat("put"),
                timestamps,
                ids,
                puts.values,
                puts.written,
            )
            changes += map(tuple.__new__, repeat(Change), zip(*columns, repeat(True), repeat(None), strict=False))
            version += len(changes)
    for entry in entries:
        if WIPE in entry.kinds and any(change.kind == "put" for change in changes):
            break  # it may be an erasure: a batch that ends before one is replaced (`erased_owners.py`)
        changes += changes_of(owner, entry, horizon)
        version, size = entry.version, size + sum(map(length_of, entry.values))
        if len(changes) >= BATCH_CHANGES or size >= BATCH_BYTES:
            break
    return OwnerChanges(place.owner, place.position, version, changes, done_us=place.done_us)


def _first_pages(owners: Sequence[OwnerBeyondLog]) -> ReadQueries:
    return ReadQueries([owner.place.timeline for owner in owners], [b""] * len(owners), [_SHORT_ITEMS] * len(owners))


def find_unreadable(
    view: View, owners: Sequence[OwnerBeyondLog]
) -> Script[tuple[list[OwnerChanges], list[OwnerBeyondLog]]]:
    """Return the batches of those for which `read_beyond_logs` would fail, and the others. It keeps no values."""
    pages = yield from read_pages(view, _first_pages(owners), view.settings.timeout_s, own=True, values=False)
    places = [owner.place for owner in owners]
    failed = [unreadable(places[at].owner, places[at].position, error.message) for at, error in pages.errors.items()]
    return failed, [owner for at, owner in enumerate(owners) if at not in pages.errors]


def read_beyond_logs(view: View, owners: Sequence[OwnerBeyondLog]) -> Script[list[OwnerChanges]]:
    """Return the next batches of a few owners from their items, in any tier. Large values are heads."""
    pages = yield from read_pages(view, _first_pages(owners), view.settings.timeout_s, own=True)
    batches, sweeping = [], []
    for index, (owner, version, items) in enumerate(zip(owners, pages.versions, pages.items, strict=True)):
        place, sweep, has_more = owner.place, owner.sweep, bool(pages.more[index])
        if index in pages.errors:
            batches.append(unreadable(place.owner, place.position, pages.errors[index].message))
        elif sweep and owner.must_clear:
            batches.append(clearing(place, sweep, has_items=bool(items) or has_more))
        elif sweep and sweep.is_unfinished:
            sweeping.append(OwnerToSweep(place, sweep, None if has_more else items[::-1]))
        else:
            batches.append(_from_items(owner, min(version, owner.last), items, has_more))
    return batches + (yield from next_gaps(view, sweeping))


def _from_items(owner: OwnerBeyondLog, version: int, newest: Sequence[Item], has_more: bool) -> OwnerChanges:
    name, _, position, done_us, _ = owner.place
    later = sorted((item for item in reversed(newest) if position < item.version <= version), key=attrgetter("version"))
    is_long = has_more or sum([length_of(item.value) for item in later]) > BATCH_BYTES
    changes, sweep = [] if is_long else as_changes(name, later), owner.sweep.encode() if owner.sweep else b""
    return OwnerChanges(name, position, version, changes, not owner.knows_deletions, is_long, "", done_us, sweep)


def as_changes(owner: bytes, items: Sequence[Item]) -> list[Change]:
    """Return the changes that have put some items, which are in the order of their versions."""
    following = [*(item.version for item in items[1:]), -1]
    return [
        Change(owner, item.version, "put", item.timestamp, item.id, item.value, item.written_us, item.version != after)
        for item, after in zip(items, following, strict=False)
    ]


def later_spans(view: View, place: Place, version: int) -> Script[list[tuple[int, int]]]:
    """See `GroupCalls.later_spans`. No block is read: links know the last version of each owner in their windows.

    The rows come first. A row that is evicted meanwhile has a link by then.
    """
    bucket, table, owner = split_timeline(place.timeline)
    try:
        spans = yield from _spans_of_rows(view, place, version)
    except Unavailable:
        # Either no replica knows yet that the version was chosen, or it does not exist. A strong read finds out.
        queries = ReadQueries([place.timeline], [_NO_ITEMS], [1])
        pages = yield from read_pages(view, queries, view.settings.timeout_s, own=True)
        if pages.errors:
            raise
        spans = yield from _spans_of_rows(view, place, min(version, pages.versions[0]))
    links = (yield from read_links(view, table, range(bucket, bucket + 1)))[bucket].links
    owner_hash = timeline_hash(table, owner)
    spans += [
        (link.window_start, link.window_end - 1) for link in links if link.needed_version(owner_hash) > place.position
    ]
    return joined_times(spans)


def _spans_of_rows(view: View, place: Place, version: int) -> Script[list[tuple[int, int]]]:
    def ask(view: View, node: str) -> Script[list[tuple[int, int]]]:
        spans: list[tuple[int, int]] = []
        cursor = b""
        while True:
            answer = yield from Query(AskLaterRows(place.timeline, place.position, cursor), LaterRows)(view, node)
            if answer.chosen < version:
                raise Unavailable(f"{node} is behind")
            spans += answer.spans
            if not (cursor := answer.next):
                return spans

    return ask_any(view, view.routing.storage_order(place.timeline), ask)
