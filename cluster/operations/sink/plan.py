"""The sink's decisions: which rows go into which window's next generation, and the content of its link. *Pure*.

It works on one bucket and one table at a time. The input is the result of `Scan` (`ScannedTimeline`s with their
eligible rows), the bucket's links, and the rows of the blocks of those windows that get a next generation. Block and
overlay are merged by (owner, item key); the greater version wins. Tombstones, rows that their timeline has wiped and
rows older than the horizon are left out. `merge.py` does that.

**What may be evicted.** A replica evicts by *rules* (`link.EvictionRule`), one or more for each owner in a link. A rule
(V, E, W) evicts an item of the window, with all it supersedes, when its newest row of a version <= V has a
timestamp < E and was written < W (microseconds). This is safe because of one invariant, for every rule of a link:

    whatever the rule evicts was merged into the blocks of this generation or of an earlier one.

- An owner that this run read at version C, with the run's cut-offs (E, W): the scan returned the newest row (up to C)
  of every item that satisfies E and W, so the rule (C, E, W) has the invariant. It would not have it with greater
  cut-offs, such as the maximum of this run's and an earlier run's: a row between them was never scanned.
- An owner that the blocks hold from an earlier generation, but of which this run read nothing in this window (nothing
  was eligible, or the snapshot could not be confirmed): the rule (V0, E0, W0) of the earlier link stays true, because
  merging removes nothing that it covers. With this run's cut-offs it would not: a row of a version <= V0 that was too
  young for the earlier run may be old enough for this one, and was not read. So such an owner keeps its old rule,
  cut-offs included (`Link.carried`), and has version 0 with this run's cut-offs.
- An earlier generation's rule is dropped for an owner that was read again with cut-offs and a version that are all at
  least as great. When this run's cut-offs are lower, it is kept beside the owner's new rule: each is true by itself.
- An owner of which this run has read only the beginning so far, up to a timestamp T, gets the rule (C, T, W). When the
  rest arrives, C is the lowest version at which any part was read, because the rule covers the earlier parts too.
  What was replaced or deleted between the parts is not in the blocks, so replicas wait for the highest (`Link.later`).
- A link has at most `MAX_CARRIED` sets of cut-offs. Beyond that the oldest two are merged into one with the lower
  cut-offs of both. Lower is always safe: it evicts less. What a rule does not evict is stored twice, in storage and in
  a block, with one version, until a later run reads it.

**Why a stale scan is harmful.** A generation leaves tombstones out. If a later scan went to a replica that had missed
the tombstone and still had the item, the merge would bring the item back. So a timeline that was scanned at a version
below that of any rule in the bucket's links is left out (`split_stale`), in addition to the confirmation by a majority.

**Windows never overlap**, so that a tombstone always meets the row that it deletes. If a table's `window` has been
changed, rows go into the existing window that covers them, and windows of the new length fill the gaps between. The
first and the last instant of int64 stay in the storage tier: links can't represent them.

**Which windows get a next generation.** Those with rows to sink (`windows_of`), with these additions and exceptions:

- *Wiped* (`with_wiped`). Rows deleted by `delete_timeline` or `delete_range` are hidden at once, and removed by the
  next generation. A scan lists a timeline with such rows in blocks, with or without rows of its own, and each window
  that holds some of them is rewritten. The scan states that at the timeline's version nothing is eligible except what
  it returned. So the run has read the timeline in the sense above: its next rule is (its version, the run's cut-offs).
- *Rewritten* (`with_rewritten`). Windows of a file that is small or has a low live share go into a file of this run, so
  that the old one can be removed. Nothing is read from storage for this, so the link keeps its rules and cut-offs.
- *Waiting* (`split_waiting`). A window with little to sink waits for more, but only for a limited time: a block of a
  few rows costs as much for link, footer and read as a full one, and a next generation for a few rows rewrites all the
  others.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import ge
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from ...errors import ProtocolError
from ...model.blocks.link import FORMAT, MAX_COUNT, Block, Carried, Link
from ...model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    item_keys_timestamps,
    split_item_key,
    split_timeline,
    timeline_hash,
)
from ...model.messages import Scanned, unpack_i64, unpack_u32
from ...model.placement.topology import TablePolicy
from ...model.timelines.deleted_spans import DeletedSpans

MAX_CARRIED = 8
HORIZON_STEP_S = 600  # a step costs a write in each bucket, which a frequent sink should not pay in every run

_NONE: Mapping[Any, int] = MappingProxyType({})


class CutOffs(NamedTuple):
    """Rows with a timestamp < `event_before` (table's unit) that were written < `written_before` (us) may sink."""

    event_before: int
    written_before: int


class ScannedTimeline(NamedTuple):
    """Eligible rows of one timeline, oldest first, as one replica had them at `version`.

    `until`: for a timeline that is too large for one response, the timestamp up to which this part has its rows. Then
    `version` is the lowest at which it or an earlier part was read, and `latest` the highest.
    """

    key: bytes
    owner: bytes
    version: int
    wiped: int
    kinds: bytes
    keys: list[bytes]
    values: list[bytes]
    versions: list[int]
    written: list[int]
    until: int = MAX_TIMESTAMP
    deleted_spans: DeletedSpans = ()
    latest: int = 0


@dataclass(slots=True)
class WindowPlan:
    """A window that gets a next generation.

    `parts`: for each timeline, which of its rows lie in the window. `due`: it does not wait for more rows.
    """

    start: int
    end: int
    old: Link | None
    parts: list[tuple[ScannedTimeline, int, int]] = field(default_factory=list)
    due: bool = False

    @property
    def rows(self) -> int:
        """Number of the rows that it takes from the storage tier."""
        return sum(high - low for _, low, high in self.parts)

    @property
    def generation(self) -> int:
        """Number of the next generation, from 1."""
        return self.old.generation + 1 if self.old is not None else 1


def standing_cut_offs(policy: TablePolicy, now_us: int) -> CutOffs:
    """Return the cut-offs of the standing rule: event time and write time are both older than `cold_after`."""
    now = now_us * policy.per_second // 1_000_000
    cold_after_us = policy.cold_after * 1_000_000 // policy.per_second
    return CutOffs(_clipped(now - policy.cold_after), now_us - cold_after_us)


def chosen_cut_offs(policy: TablePolicy, now_us: int, *, before: int | None, by_event_time: bool) -> CutOffs:
    """Return the cut-offs of one run. `before`: an instant in the table's unit that replaces now - `cold_after`.

    `by_event_time`: only the timestamp counts, whenever the row was written.
    """
    standing = standing_cut_offs(policy, now_us)
    if before is None:
        return CutOffs(standing.event_before, MAX_TIMESTAMP) if by_event_time else standing
    written_before = MAX_TIMESTAMP if by_event_time else _clipped(before * 1_000_000 // policy.per_second)
    return CutOffs(before, written_before)


def wait_limit_of(policy: TablePolicy, now_us: int, max_wait_s: float) -> CutOffs:
    """Return the cut-offs from which rows stop waiting for others: `max_wait_s` seconds before the standing rule's."""
    standing = standing_cut_offs(policy, now_us)
    wait = int(max_wait_s * policy.per_second)
    return CutOffs(_clipped(standing.event_before - wait), _clipped(standing.written_before - int(max_wait_s * 1e6)))


def next_horizon(present: int, policy: TablePolicy, now_us: int) -> int:
    """Return the horizon (table's unit) to use: the present one, unless a step worth recording has passed.

    It never decreases.
    """
    if not policy.retention:
        return present
    wanted = wanted_horizon(policy, now_us)
    return wanted if wanted >= present + horizon_step(policy) else present


def wanted_horizon(policy: TablePolicy, now_us: int) -> int:
    """Return the timestamp (table's unit) before which items have expired at `now_us`, for a table with retention."""
    return _clipped(policy.expired_before(now_us))


def horizon_step(policy: TablePolicy) -> int:
    """Return the minimum step (table's unit) of the horizon: ten minutes, or a `rewrite_step` that is less."""
    return min(HORIZON_STEP_S * policy.per_second, rewrite_step(policy))


def rewrite_step(policy: TablePolicy) -> int:
    """Return how much of a window (table's unit) has to expire before that is worth rewriting the rest of it."""
    return max(1, min(policy.window, policy.retention // 100))


def timelines_of(scanned: Scanned, table: bytes, cut_offs: CutOffs) -> list[ScannedTimeline]:
    """Return the timelines of a response. Raises ProtocolError if it does not match the request."""
    counts = unpack_u32(scanned.counts)
    versions, wiped = unpack_i64(scanned.timeline_versions), unpack_i64(scanned.wiped)
    row_versions, written = unpack_i64(scanned.versions), unpack_i64(scanned.written)
    rows = {sum(counts), len(scanned.kinds), len(scanned.keys), len(scanned.values), len(row_versions), len(written)}
    if len(rows) > 1 or len({len(scanned.timelines), len(counts), len(versions), len(wiped)}) > 1:
        raise ProtocolError("the columns of a Scanned message differ in length")
    if written and max(written) >= cut_offs.written_before:
        raise ProtocolError("a Scanned message has rows that were written later than requested")
    erased = {one.index: one.deleted_spans for one in scanned.erased}
    found = []
    low = 0
    for at, key in enumerate(scanned.timelines):
        high = low + counts[at]
        cut = slice(low, high)
        bucket, of_table, owner = split_timeline(key)
        keys = scanned.keys[cut]
        if bucket != scanned.scanned_bucket or of_table != table:
            raise ProtocolError("a Scanned message has timelines of another bucket or table")
        if any(map(ge, keys, keys[1:])):
            raise ProtocolError("a Scanned message has rows that are not in order")
        if keys and split_item_key(keys[-1])[0] >= cut_offs.event_before:
            raise ProtocolError("a Scanned message has rows that are younger than requested")
        found.append(
            ScannedTimeline(
                key,
                owner,
                versions[at],
                wiped[at],
                scanned.kinds[cut],
                keys,
                scanned.values[cut],
                row_versions[cut],
                written[cut],
                deleted_spans=erased.get(at, ()),
            )
        )
        low = high
    if found and scanned.next_cursor.startswith(found[-1].key):
        found[-1] = found[-1]._replace(until=split_item_key(scanned.next_cursor[len(found[-1].key) :])[0])
    return found


def split_stale(
    timelines: Sequence[ScannedTimeline], links: Sequence[Link]
) -> tuple[list[ScannedTimeline], list[ScannedTimeline]]:
    """Return (usable, stale): stale ones were scanned at a version below one that a link was made from."""
    hashes = np.array([timeline_hash(split_timeline(t.key)[1], t.owner) for t in timelines], dtype=np.uint64)
    needed = np.zeros(len(timelines), dtype=np.int64)
    for link in links:
        for rule in _rules(link):
            owners, versions = np.frombuffer(rule.owners, "<u8"), np.frombuffer(rule.versions, "<i8")
            if len(owners):
                at = np.minimum(np.searchsorted(owners, hashes), len(owners) - 1)
                needed = np.maximum(needed, np.where(owners[at] == hashes, versions[at], 0))
    usable: list[ScannedTimeline] = []
    stale: list[ScannedTimeline] = []
    for timeline, version in zip(timelines, needed.tolist(), strict=True):
        (usable if timeline.version >= version else stale).append(timeline)
    return usable, stale


def windows_of(
    timelines: Sequence[ScannedTimeline], links: Sequence[Link], window: int, horizon: int
) -> list[WindowPlan]:
    """Return the windows that have eligible rows, oldest first, without those that have expired as a whole."""
    links = sorted(links, key=lambda link: link.window_start)
    starts = [link.window_start for link in links]
    found: dict[int, WindowPlan] = {}
    for timeline in timelines:
        if not timeline.keys:
            continue
        timestamps: list[int] = item_keys_timestamps(timeline.keys).tolist()
        low = 0
        while low < len(timestamps):
            start, end, old = _window_of(timestamps[low], window, links, starts)
            high = bisect_left(timestamps, end, lo=low)
            if not start <= timestamps[low] < end:  # the first or last instant of all
                low += 1
                continue
            if end > horizon:
                found.setdefault(start, WindowPlan(start, end, old)).parts.append((timeline, low, high))
            low = high
    return [found[start] for start in sorted(found)]


def _window_of(
    timestamp: int, window: int, links: Sequence[Link], starts: Sequence[int]
) -> tuple[int, int, Link | None]:
    at = bisect_right(starts, timestamp)
    if at and timestamp < links[at - 1].window_end:
        old = links[at - 1]
        return old.window_start, old.window_end, old
    start = timestamp // window * window
    floor = links[at - 1].window_end if at else MIN_TIMESTAMP + 1
    ceiling = starts[at] if at < len(starts) else MAX_TIMESTAMP
    return max(start, floor), min(start + window, ceiling), None


def expired_links(links: Iterable[Link], horizon: int) -> list[Link]:
    """Return the links of windows that have expired as a whole."""
    return [link for link in links if link.window_end <= horizon]


def make_link(
    window: WindowPlan,
    *,
    bucket: int,
    table: bytes,
    cut_offs: CutOffs,
    run: str,
    owners: Collection[bytes],
    raw_bytes: int,
    blocks: list[Block],
    cold_group: int,
    counts: Mapping[bytes, int] = _NONE,
    unread: Mapping[int, int] = _NONE,
) -> Link:
    """Return the link of the window's next generation, which `blocks` hold in a cold group.

    `owners`: those with rows in the blocks. `raw_bytes`: of all rows. `counts`: the number of rows of each of `owners`,
    if known. `unread`: the same by hash, 0 if unknown, for further owners, whose blocks stay as they are.
    """
    event_before = min(cut_offs.event_before, window.end)  # selects the same rows, with fewer distinct cut-offs
    written_before = cut_offs.written_before
    read: dict[int, int] = {}
    until: dict[int, int] = {}
    for timeline, _, _ in window.parts:
        owner_hash = timeline_hash(table, timeline.owner)
        read[owner_hash] = min(timeline.version, read.get(owner_hash, timeline.version))
        until[owner_hash] = max(timeline.until, until.get(owner_hash, timeline.until))
    known = dict.fromkeys(read, 0)
    begun = {owner_hash: before for owner_hash, before in until.items() if before < event_before}
    carried = [(before, written_before, {owner_hash: read.pop(owner_hash)}) for owner_hash, before in begun.items()]
    own = dict(read)
    for rule in _rules(window.old) if window.old is not None else []:
        versions = dict(
            zip(np.frombuffer(rule.owners, "<u8").tolist(), np.frombuffer(rule.versions, "<i8").tolist(), strict=True)
        )
        known.update(dict.fromkeys(versions, 0))
        covered = rule.event_before <= event_before and rule.written_before <= written_before
        kept = {h: v for h, v in versions.items() if v > 0 and not (covered and v <= read.get(h, -1))}
        if (rule.event_before, rule.written_before) == (event_before, written_before):
            own.update({h: max(v, own.get(h, 0)) for h, v in kept.items()})
        elif kept:
            carried.append((rule.event_before, rule.written_before, kept))
    owners_column, versions_column = _columns({**known, **own})
    with_rows = {**unread, **{timeline_hash(table, owner): counts.get(owner, 0) for owner in owners}}
    return Link(
        format=FORMAT,
        bucket=bucket,
        table=table,
        window_start=window.start,
        window_end=window.end,
        generation=window.generation,
        event_before=event_before,
        written_before=written_before,
        owners=owners_column,
        versions=versions_column,
        rows=sum(block.rows for block in blocks),
        raw_bytes=raw_bytes,
        run=run,
        blocks=blocks,
        carried=[Carried(event, written, *_columns(part)) for event, written, part in _folded(carried)],
        cold_group=cold_group,
        later=_later(window, table, own),
        emptied=_emptied(owners_column, with_rows),
        counts=_counts(owners_column, with_rows),
        clean_to=_clean_to(window, table, with_rows),
    )


def _emptied(owners: bytes, with_rows: Collection[int]) -> bytes:
    """Return the bits of the owners (hashes) that are not `with_rows`, b"" if all are."""
    absent = ~np.isin(np.frombuffer(owners, "<u8"), np.array(list(with_rows), dtype="<u8"))
    return np.packbits(absent, bitorder="little").tobytes() if absent.any() else b""


def _counts(owners: bytes, counts: Mapping[int, int]) -> bytes:
    if not any(counts.values()):
        return b""
    return bytes([min(MAX_COUNT, counts.get(owner, 0)) for owner in memoryview(owners).cast("Q")])


def _clean_to(window: WindowPlan, table: bytes, with_rows: Collection[int]) -> list[tuple[int, int]]:
    """Return what still holds of `Link.clean_to`: rows that were read at a version may be hidden by any later one."""
    found = {owner: version for owner, version in window.old.clean_to if owner in with_rows} if window.old else {}
    for timeline, low, high in window.parts if found else ():
        if low < high and (owner_hash := timeline_hash(table, timeline.owner)) in found:
            found[owner_hash] = min(timeline.version, found[owner_hash])
    return sorted(found.items())


def _later(window: WindowPlan, table: bytes, versions: dict[int, int]) -> list[tuple[int, int]]:
    """Return the owners of which any generation has read a part above the version that the next link has for them."""
    found = dict(window.old.later) if window.old is not None else {}
    for timeline, _, _ in window.parts:
        if timeline.latest > timeline.version:
            owner_hash = timeline_hash(table, timeline.owner)
            found[owner_hash] = max(timeline.latest, found.get(owner_hash, 0))
    return sorted((owner, version) for owner, version in found.items() if version > versions.get(owner, 0))


def _rules(link: Link) -> list[Carried]:
    return [Carried(link.event_before, link.written_before, link.owners, link.versions), *link.carried]


def _folded(carried: list[tuple[int, int, dict[int, int]]]) -> list[tuple[int, int, dict[int, int]]]:
    """Reduce `carried` to at most MAX_CARRIED, newest first, by merging the oldest with their lowest cut-offs."""
    while len(carried) > MAX_CARRIED:
        (event_a, written_a, a), (event_b, written_b, b) = carried[-2:]
        both = {h: max(a.get(h, 0), b.get(h, 0)) for h in (*a, *b)}
        carried = [*carried[:-2], (min(event_a, event_b), min(written_a, written_b), both)]
    return carried


def _columns(versions: dict[int, int]) -> tuple[bytes, bytes]:
    hashes: npt.NDArray[np.uint64] = np.array(sorted(versions), dtype="<u8")
    return hashes.tobytes(), np.array([versions[h] for h in hashes.tolist()], dtype="<i8").tobytes()


def _clipped(timestamp: int) -> int:
    return max(MIN_TIMESTAMP, min(timestamp, MAX_TIMESTAMP))


# ---------------------------------------------------------------- further windows, and windows that wait


class WaitingRows(NamedTuple):
    """What waits for the next run."""

    windows: int
    rows: int


def with_wiped(
    windows: Sequence[WindowPlan], timelines: Sequence[ScannedTimeline], links: Sequence[Link], horizon: int
) -> list[WindowPlan]:
    """Return the windows, plus unexpired ones that may hold rows wiped by their timeline; oldest first."""
    found = {window.start: window for window in windows}
    read = {(window.start, part.key) for window in windows for part, _, _ in window.parts}
    for timeline in timelines:
        if not (timeline.wiped or timeline.deleted_spans):
            continue
        owner_hash = timeline_hash(split_timeline(timeline.key)[1], timeline.owner)
        for link in links:
            is_held = link.window_end > horizon and link.holds_deleted(
                owner_hash, timeline.wiped, timeline.deleted_spans
            )
            if not is_held:
                continue
            window = found.setdefault(link.window_start, WindowPlan(link.window_start, link.window_end, link))
            window.due = True
            if (window.start, timeline.key) not in read:
                read.add((window.start, timeline.key))
                window.parts.append((timeline, 0, 0))
    return [found[start] for start in sorted(found)]


def with_rewritten(
    windows: Sequence[WindowPlan], links: Sequence[Link], files: Collection[str], horizon: int
) -> list[WindowPlan]:
    """Return the windows, plus unexpired ones with a block in one of `files`; oldest first."""
    found = {window.start: window for window in windows}
    for link in links:
        if link.window_end > horizon and any(block.file in files for block in link.blocks):
            window = found.setdefault(link.window_start, WindowPlan(link.window_start, link.window_end, link))
            window.due = True
    return [found[start] for start in sorted(found)]


def split_waiting(
    windows: Sequence[WindowPlan], wait_limit: CutOffs, min_bytes: int
) -> tuple[list[WindowPlan], WaitingRows]:
    """Return (windows that sink, what waits).

    A window waits while it has less than `min_bytes` of owners, keys and values to sink, unless it is due or one of its
    rows is older than `wait_limit`.
    """
    now: list[WindowPlan] = []
    waiting = rows = 0
    for window in windows:
        if window.due or _is_old(window, wait_limit) or _eligible_bytes(window, min_bytes) >= min_bytes:
            now.append(window)
        else:
            waiting += 1
            rows += window.rows
    return now, WaitingRows(waiting, rows)


def _is_old(window: WindowPlan, wait_limit: CutOffs) -> bool:
    for timeline, low, high in window.parts:
        if min(timeline.written[low:high]) >= wait_limit.written_before:
            continue
        timestamps = item_keys_timestamps(timeline.keys[low:high])
        old = zip(timestamps.tolist(), timeline.written[low:high], strict=True)
        if any(at < wait_limit.event_before and written < wait_limit.written_before for at, written in old):
            return True
    return False


def _eligible_bytes(window: WindowPlan, enough: int) -> int:
    size = 0
    for timeline, low, high in window.parts:
        size += (high - low) * len(timeline.owner)
        size += sum(map(len, timeline.keys[low:high])) + sum(map(len, timeline.values[low:high]))
        if size >= enough:
            break
    return size
