"""What follows from *gaps*: ranges of rows that a damaged block has made unreadable (*pure*).

Once the block is removed, a gap lacks rows, and may have older ones that the block had replaced or deleted. So
`note_gaps` records before that what must not be trusted, and `close_gaps` makes good afterwards what the replica can
derive by itself. No boot begins between the two.

| rows in a gap | consequence |
|---|---|
| meta rows, log records | their timelines are lost, with their votes (`state/lost_timelines.py`) |
| items, receipts | their timelines are lost, but the replica still knows its votes |
| staged rows, redirects | the same for each timeline with a redirect |
| tasks, summaries, marks of wipes and expiry | the tasks of their buckets run again |
| bounds for the sink, directories of links | deleted for their buckets, and derived again when they are needed |
| journal | cut: peers compare all timelines, and so do clients |
| queue of visits | all timelines are visited |
| accepted losses | each timeline there whose version has jumped counts as not yet repaired |
| facts | taken from their spare copy, except for those of journal and queue |
| archive | none: nothing depends on its presence |
| changes kept for consumers | none: they ask another replica |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice

import msgspec

from ....base.support.key_ranges import KeyRange, covers, only, union, within
from ....model.keys import is_system
from ....model.messages import ABOVE_ALL, ERASE, WIPE
from ..state import row_kinds as kinds
from ..state.accepted_losses import UNREPAIRED_KEY, record_again
from ..state.core import Core
from ..state.engine import NAME
from ..state.journal import cut_journal_below
from ..state.lost_timelines import LOST_KEY, also_lost, decode_lost, read_lost, save_lost, timeline_in
from ..state.receipts import KEYED_KEY
from ..state.row_kinds import Damage, end_of
from ..state.rows import TimelineMeta, log_key, prefix_end, rows_prefix, task_key, version_of
from ..state.timeline import Timeline
from ..state.trim_queue import SWEPT_KEY
from .adoption import CopiedEngine, core_between_boots

GAPS_KEY = kinds.FACT + b"gaps"
ROWS_AT_ONCE = 1_000
OWN_RULES = [kinds.JOURNAL, kinds.TRIM_QUEUE, kinds.ACCEPTED_LOSS, kinds.FACT]
assert kinds.with_damage(Damage.OWN_RULE) == OWN_RULES, "damage to a kind of row would be ignored"

_BUCKET_END = 5  # in the key of a row, after its kind
_OF_TASKS = kinds.with_damage(Damage.REPEATS_TASKS)
_OF_STAGING = kinds.with_damage(Damage.LOSES_STAGED)
_DERIVED = kinds.with_damage(Damage.DROPS_DERIVED)
_decoder = msgspec.msgpack.Decoder(list[KeyRange])


def note_gaps(engine: CopiedEngine, gaps: Sequence[KeyRange], facts: Mapping[bytes, bytes]) -> None:
    """Record gaps in the pending batch, without a read. `facts`: the spare copy of the facts and of the redirects."""
    items = _lost(gaps, Damage.LOSES_ITEMS)
    if KEYED_KEY in facts:  # else there were none, and a block may well reach across all their keys
        items += _lost(gaps, Damage.LOSES_RECEIPTS)
    if _hit(gaps, *_OF_STAGING):
        items += [only(name[2:]) for name in facts if name.startswith(kinds.REDIRECT)]
    if _hit(gaps, kinds.FACT):
        engine.delete_range(kinds.FACT, end_of(kinds.FACT))
        for name in [name for name in facts if name.startswith(kinds.FACT)]:
            engine.put(name, facts[name])
    votes = _lost(gaps, Damage.LOSES_VOTES)
    names = _lost(gaps, Damage.LOSES_NAMES)
    save_lost(engine, also_lost(decode_lost(facts.get(LOST_KEY)), items=items, votes=votes, names=names))
    open_gaps = _hit(gaps, kinds.JOURNAL)
    if UNREPAIRED_KEY in facts:
        open_gaps += _hit(gaps, kinds.ACCEPTED_LOSS)
    open_gaps += [(kind, end_of(kind)) for kind in (*_OF_STAGING, kinds.TRIM_QUEUE, kinds.FACT) if _hit(gaps, kind)]
    for kind in (*_DERIVED, *_OF_TASKS):
        whole_buckets = [(low[:_BUCKET_END], prefix_end(high[:_BUCKET_END])) for low, high in _hit(gaps, kind)]
        open_gaps += within(whole_buckets, kind, end_of(kind))
    earlier = _decoder.decode(facts[GAPS_KEY]) if GAPS_KEY in facts else []
    engine.put(GAPS_KEY, msgspec.msgpack.encode(union([*earlier, *open_gaps])))


def close_gaps(engine: CopiedEngine, buckets: int, wall_us: Callable[[], int]) -> None:
    """Make good what `note_gaps` has left to do, if anything. It may read all meta rows, and may be repeated."""
    if (row := engine.get(GAPS_KEY)) is None:
        return
    gaps = _decoder.decode(row)
    again = union(keys for kind in _OF_TASKS for keys in _timelines(gaps, kind))
    for low, high in again:  # without its summary, a bucket's horizons count as new, and are swept for
        _delete(engine, kinds.SUMMARY + low, kinds.SUMMARY + high)
    for low, high in _hit(gaps, *_DERIVED, kinds.WIPED, kinds.HELD):
        _delete(engine, low, high)
    if _hit(gaps, *_OF_STAGING):
        _delete(engine, kinds.REDIRECT, end_of(kinds.REDIRECT))
    if of_accepted := _timelines(gaps, kinds.ACCEPTED_LOSS):
        record_again(engine, of_accepted)
    if _hit(gaps, kinds.TRIM_QUEUE):
        engine.delete(SWEPT_KEY)
    if of_journal := _hit(gaps, kinds.JOURNAL, kinds.FACT):
        _, gap_end = of_journal[-1]
        end, hides_lags = cut_journal_below(engine, gap_end)
        engine.delete_range(kinds.JOURNAL, end)
        if hides_lags:
            again = [(b"", ABOVE_ALL)]
    core = core_between_boots(engine, buckets, wall_us)
    for low, high in again:
        _revisit(core, low, high)
    engine.delete(GAPS_KEY)
    engine.commit()


def _revisit(core: Core, low: bytes, high: bytes) -> None:
    """Bring the meta rows of some timelines up to their logs, and record all tasks that these may be owed."""
    without_votes, at = read_lost(core.engine).votes, kinds.META + low
    while rows := list(islice(core.engine.scan_once(at, kinds.META + high), ROWS_AT_ONCE)):
        timelines = [Timeline(name[1:], TimelineMeta.decode(row)) for name, row in rows]
        following = core.engine.get_many([log_key(timeline.key, timeline.chosen + 1) for timeline in timelines])
        for saved, record in zip(timelines, following, strict=True):
            timeline = saved
            if record is not None and not covers(without_votes, saved.key):
                timeline = core.timelines.read_only(saved.key)
                core.meta_rows.save(timeline)
            for entry in _entries_with_tasks(core, timeline):
                core.engine.put(task_key(timeline.key, entry), b"")
        at = rows[-1][NAME] + b"\0"


def _entries_with_tasks(core: Core, timeline: Timeline) -> set[int]:
    record = timeline.record
    if is_system(timeline.key):
        prefix = rows_prefix(timeline.key)
        entries = {version_of(name) for name, _ in core.engine.scan_once(prefix, prefix_end(prefix))}
        return {timeline.chosen, *(entry for entry in entries if entry <= timeline.chosen + bool(record))} - {0}
    entries = {1} if timeline.cleared else set()  # the task of the first entry deletes all that is hidden
    if record is not None and (WIPE in record.kinds or ERASE in record.kinds):
        entries.add(timeline.chosen + 1)
    return entries


def _hit(gaps: Sequence[KeyRange], *of_kinds: bytes) -> list[KeyRange]:
    """Return the parts of gaps that lie among the rows of some kinds."""
    return [part for kind in of_kinds for part in within(gaps, kind, end_of(kind))]


def _lost(gaps: Sequence[KeyRange], damage: Damage) -> list[KeyRange]:
    """Return the timelines for which gaps may have a consequence."""
    return [keys for kind in kinds.with_damage(damage) for keys in _timelines(gaps, kind)]


def _timelines(gaps: Sequence[KeyRange], kind: bytes) -> list[KeyRange]:
    """Return the timelines that may have had rows of a kind in the gaps."""
    found = []
    for low, high in _hit(gaps, kind):
        first, end = timeline_in(low[1:]), high[1:] if high.startswith(kind) else ABOVE_ALL
        if kind == kinds.META and first < low[1:]:
            first += b"\0"  # its one row is before the gap
        found.append((first, min(end, timeline_in(end) + b"\0")))
    return found


def _delete(engine: CopiedEngine, low: bytes, high: bytes) -> None:
    """Delete rows one by one, so that erasure learns of them."""
    while names := [name for name, _ in islice(engine.scan_once(low, high), ROWS_AT_ONCE)]:
        for name in names:
            engine.delete(name)
        low = names[-1] + b"\0"
