"""Erases deleted, replaced and expired values from cold files, in rounds. *Pure* (scripts, see `effects.py`).

A round that begins at time T has three steps, which may take several runs (`erasure_rounds.py` has its state):

1. *Blocks.* Each window with rows that the storage tier hides gets a next generation without them (`hidden_rows.py`).
   After that no link names a block with a value that was deleted before T, and none ever will: later blocks are made
   of these, and of rows that are read after T.
2. *Files.* Any dead block may have such a value, also one that was replaced long before the deletion. So the live
   blocks of each file with a dead block are copied to a new file. After that links only name files without such values.
   Links have the size of all blocks of their files, so a file without a dead block is not read.
3. *Removal.* The round ends when every disk of every cold node lists only files that links name, or have named since
   step 2, and has no partial file. What else is found becomes garbage (`garbage.py`).

No step is taken while links or files of a run that did not end may still arrive: they may be from before T.

In an object store a PUT without a known outcome may take effect later, even after its file was removed. So step 3 needs
a listing that begins `orphan_grace` after the last such PUT of the time before it, in a purge too. A file that turns up
later still is removed by the next round.

**A group that is down holds up only its own buckets and files.** A round leaves these out and erases the rest, but does
not count. It begins anew when one of those groups is back. With a subtask for each cold group (`in_subtasks.py`), each
has rounds of its own.

A round is due half of `erase_within` after the previous one began, so a file is rewritten at most twice in that
time, however often something is deleted. Each run rewrites `rewrite_bytes`, and more if the first two steps would
otherwise take longer than an eighth of that time.

With a long retention, each round would rewrite the oldest window of every bucket for a few days' worth of rows. So if a
table's `rewrite_step` is longer than the time between two rounds, expired rows alone get a window rewritten only once
the oldest of them is that far below the horizon. A purge spares none.

A *purge* (`purge_all`) does a whole round at once, and has the storage and cache nodes erase their files too. It
names the damaged files that storage nodes keep for the operator, which nothing erases.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from math import ceil
from typing import Any

import msgspec

from ...access.datasets.overlays import HiddenRows, OverlaySettings, read_overlays
from ...base.node_names import group_of, in_tiers
from ...base.support.backoff import Backoff
from ...errors import Corrupt, TimeTierError, TooLarge, Unavailable
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.health.outages import storage_group_name
from ...infra.scripting.replicas import Query
from ...model.blocks.erasure_rounds import BLOCKS, ENDED, FILES, REMOVAL, ErasureRound, ErasureRounds
from ...model.blocks.link import Link
from ...model.blocks.rows import Rows
from ...model.keys import MIN_TIMESTAMP, is_parts_table, timestamp_floor
from ...model.messages import DELETE, KEPT_CHANGES, Purge, Purged
from ...model.placement.topology import TablePolicy
from ...model.timelines.heads import MANIFEST_TIMESTAMP
from ..admin.lasting_losses import lasting_loss
from .cold_calls import STORE_BLOCKS_AT_ONCE, fetch_blocks
from .file_state import LinkedFile, files_on_disks, linked_files, read_footers, versioned_links
from .file_writer import FileWriter, LinkChange, PendingLinks
from .garbage import GarbageCollector
from .hidden_rows import Suspect, as_cleaned, suspect_links, without_hidden
from .merge import OldBlock, old_blocks, to_rewrite
from .merge_policy import split_at_horizon
from .plan import CutOffs, WindowPlan, expired_links, rewrite_step
from .run import SinkRun, TableSink
from .storage_calls import strong_links

# Shares of `erase_within`.
GRACE_SHARE = 1 / 10  # the longest `orphan_grace`
_PERIOD_SHARE = 1 / 2
_WORK_SHARE = 1 / 8

_BUCKETS_PER_STEP = 256  # their files are linked before the round continues
_BUCKETS_AT_ONCE = 4  # their links are in memory together, and may be large
_FILES_PER_STEP = 256
_SKIPPED_CHARS = 300

PURGE_GRACE_S = 5.0  # in place of `orphan_grace`: a read whose file is gone starts over with the present links
STALL_TIMEOUT_S = 1_800.0  # a purge fails if the storage nodes report no progress for this long
_MAX_GRACE_PERIODS = 4  # for files of a run that did not end, rewritten ones, those found on disks, and one to spare
_LONGEST_POLL_S = 1.0
_RECENT_STATES = 256
_NO_ROOM_S = 10.0  # without progress, after which a purge fails if a node lacks space
_NO_ROOM = "delete more, or add that much; the node then continues by itself"
_MOVING = "buckets are moving between storage groups: purge again when `timetier scale status` shows the end"


class ColdErasure:
    """One run's share of the erasure. `within_s`: the setting `erase_within`."""

    def __init__(self, run: SinkRun, garbage: GarbageCollector, writer: FileWriter, within_s: float) -> None:
        self._run = run
        self._garbage = garbage
        self._writer = writer
        self._within_us = int(within_s * 1e6)
        self._state = msgspec.structs.replace(run.epoch.record.erasure, within_s=within_s)
        self._spent = 0  # bytes of blocks that it has read
        self._waits: list[str] = []
        self._away = run.unfit if len(run.cold_groups) > 1 else {}  # the only cold group of a round is never left out

    def keep_up(self) -> Script[None]:
        """Do this run's share of the round, after beginning one if that is due. Raises Fenced."""
        now_us, last = self._run.time_us(), self._state.last
        if last is None and self._garbage.was_empty and self._run.epoch.is_first:  # all files are of this run
            began_us = self._run.now_us
            self._state = ErasureRounds(
                began_us, began_us, self._state.within_s, ErasureRound(began_us, began_us, ENDED)
            )
        elif last is None or last.began_us > now_us:  # or a clock was ahead
            self.begin(now_us)
        elif last.missed and set(last.missed) - self._down_now():
            self.begin(last.due_us if last.step in (BLOCKS, FILES) else now_us)
        yield from self.continue_round(hurry=False)
        last = self._round
        # Large values that wait for consumer groups date a round back so far that the next would be due at once.
        due_us = max(
            last.began_us + int(self._within_us * _PERIOD_SHARE), last.due_us + int(self._within_us * _WORK_SHARE)
        )
        # A disk that stays away must not keep the others from being erased.
        if last.step in (REMOVAL, ENDED) and due_us <= now_us:
            self.begin(due_us)
            yield from self.continue_round(hurry=False)

    def begin(self, due_us: int) -> None:
        """Begin a new round, which replaces the last one."""
        now_us, state = self._run.time_us(), self._state
        erased_us = state.erased_us if state.erased_us <= now_us else 0
        # The parts of a large value are hidden only once they are collected.
        new = ErasureRound(self._run.collected_us or now_us, due_us, skipped=self._run.uncollected[:_SKIPPED_CHARS])
        self._state = ErasureRounds(erased_us, min(state.first_us or now_us, now_us), state.within_s, new)
        self._note_missed(map(storage_group_name, self._run.awaited))

    def continue_round(self, *, hurry: bool) -> Script[bool]:
        """Continue the round; return whether it has ended. `hurry`: ignore `rewrite_bytes`. Raises Fenced."""
        self._waits = []
        try:
            if self._round.step in (BLOCKS, FILES):
                self._leave_out_down_groups()
            if self._round.step != ENDED:
                self._require_settled()
            if self._round.step == BLOCKS:
                yield from self._rewrite_blocks(hurry)
            if self._round.step == FILES:
                yield from self._rewrite_files(hurry)
            if self._round.step == REMOVAL:
                yield from self._check_removal()
        except TimeTierError as error:
            self._waits.append(error.message)
        if self._round.skipped:
            self._waits.append(self._round.skipped)
        self._update_report()
        try:
            yield from self._save()
        except TimeTierError as error:
            self._run.report.add_error(error.message)
        return self._round.step == ENDED

    @property
    def unquiet_s(self) -> float:
        """Seconds for which a file that this round has to remove may still turn up in an object store."""
        quiet_us = self._round.quiet_us
        return max(0, quiet_us - self._run.time_us()) / 1e6 if isinstance(quiet_us, int) else 0.0

    @property
    def _round(self) -> ErasureRound:
        assert self._state.last is not None, "a round has begun"
        return self._state.last

    def _advance(self, **changes: Any) -> None:
        self._state = msgspec.structs.replace(self._state, last=msgspec.structs.replace(self._round, **changes))

    def _save(self) -> Script[None]:
        if self._state != self._run.epoch.record.erasure:
            yield from self._run.epoch.write(erasure=self._state)

    def _update_report(self) -> None:
        report, state = self._run.report, self._state
        report.erased_before = state.erased_us / 1e6
        late_us = self._run.time_us() - (state.erased_us or state.first_us) - self._within_us
        report.erasure_overdue_s = max(0, late_us) / 1e6
        report.erasure_waits_for = self._waits

    def _require_settled(self) -> None:
        leaves_out = self._round.skipped and (self._away or self._run.lacking)  # then they can't be, and need not
        if not self._garbage.is_settled and not leaves_out:
            raise Unavailable("files of a run that did not end are not yet judged")

    def _down_now(self) -> set[str]:
        return {*map(storage_group_name, self._run.absent), *(f"cold group {group}" for group in self._away)}

    def _leave_out_down_groups(self) -> None:
        down = {storage_group_name(group): self._run.absent[group] for group in self._run.lacking}
        down |= {f"cold group {group}": reason for group, reason in self._away.items()}
        if down:
            self._advance(skipped=f"the round leaves out {min(down)}: {down[min(down)]}"[:_SKIPPED_CHARS])
            self._note_missed(down)

    def _note_missed(self, names: Iterable[str]) -> None:
        missed = sorted({*(self._round.missed or ()), *names})
        if missed:
            self._advance(missed=missed)

    def _is_left_out(self, buckets: Collection[int], cold_groups: Iterable[int]) -> bool:
        """Return whether the rewriting of blocks needs a group that is down, given their buckets and where they are."""
        if len(self._run.present_of(buckets)) < len(buckets):
            return True
        needed = chain(cold_groups, map(self._run.view.routing.cold_group_of, buckets))
        return bool(self._away) and any(group in self._away for group in needed)

    def _may_defer(self, done: float) -> bool:
        """Return whether later runs can do the remainder, given the subtask of the first two steps that is done."""
        elapsed = (self._run.time_us() - self._round.due_us) / (self._within_us * _WORK_SHARE)
        is_enough = self._spent >= max(1, self._run.settings.rewrite_bytes) and done >= elapsed
        if is_enough:
            self._waits.append(f"{done:.0%} of the rewriting is done; later runs continue it")
        return is_enough

    def _task(self, table: bytes) -> TableSink:
        policy = self._run.view.routing.topology.policy(table.decode()) or TablePolicy(1, 1, 1)
        return TableSink(table, policy, CutOffs(0, 0))

    def _cold_group(self, bucket: int) -> int:
        group = self._run.view.routing.cold_group_of(bucket)
        if group in self._writer.refused:
            raise Unavailable(f"cold group {group} accepts no files")
        return group

    def _skip(self, bucket: int, window_start: int, error: TimeTierError) -> None:
        """Skip a window that can't be rewritten. Such a round erases the rest, but does not count."""
        reason = f"bucket {bucket}, window {window_start} can't be erased: {error.message}"
        self._run.report.add_error(reason)
        self._advance(skipped=reason[:_SKIPPED_CHARS])

    def _write_and_link(self, task: TableSink, work: Script[None]) -> Script[None]:
        """Add windows of a table, and link them. Raises TimeTierError unless all links are written."""
        run = self._run
        run.unlinked.clear()
        try:
            yield from work
        except TimeTierError:
            yield from self._writer.flush_all(task)  # a file has blocks of one table only
            raise
        yield from self._writer.flush_all(task)
        if run.unlinked:
            raise Unavailable(f"links of {len(run.unlinked)} buckets of table {task.table.decode()} were not written")
        self._require_settled()

    # ------------------------------------------------------------ blocks with hidden rows

    def _rewrite_blocks(self, hurry: bool) -> Script[None]:
        run = self._run
        total, used = run.view.routing.topology.buckets, run.settings.used_buckets
        while (low := self._round.bucket) < total:
            if not hurry and self._may_defer(low / total / 2):
                return
            high, spent = min(low + _BUCKETS_PER_STEP, total), self._spent
            linked: dict[bytes, list[int]] = {}
            part = run.reachable_of(bucket for bucket in range(low, high) if used is None or bucket in used)
            for bucket, links in (yield from strong_links(run.view, part, run.settings, owners=False)).items():
                if self._is_left_out([bucket], (group for link in links for group in run.files_of(link).values())):
                    continue
                for table in {link.table for link in links}:
                    linked.setdefault(table, []).append(bucket)
            for table, buckets in sorted(linked.items()):
                task = self._task(table)
                yield from self._write_and_link(task, self._rewrite_table(task, sorted(buckets), hurry))
            self._advance(bucket=high)
            if self._spent > spent:
                yield from self._save()
        self._advance(step=FILES)

    def _rewrite_table(self, task: TableSink, buckets: Sequence[int], hurry: bool) -> Script[None]:
        run, step = self._run, rewrite_step(task.policy)
        is_coarse = step * 1_000_000 > self._within_us * _PERIOD_SHARE * task.policy.per_second
        spared = step if is_coarse and not hurry else 0
        settings = OverlaySettings(call_timeout_s=run.settings.call_timeout_s)
        for part in _parts(buckets):
            for facts in (yield from read_overlays(run.view, task.table, part, settings)):
                yield from self._rewrite_bucket(task, facts, spared)

    def _rewrite_bucket(self, task: TableSink, facts: HiddenRows, spared: int) -> Script[None]:
        run = self._run
        expired, suspects = expired_links(facts.links, facts.horizon), suspect_links(facts, spared)
        expired += [link for link in facts.links if _is_of_dead_parts(link) and link.run != run.run]
        if not expired and not suspects:
            return
        group = self._cold_group(facts.bucket)
        pending = PendingLinks(facts.bucket, facts.system_version, [(DELETE, link.key, b"") for link in expired])
        for link in expired:
            pending.replaced.update(run.files_of(link))
        needed = [self._to_read(suspect, facts.horizon, group) for suspect in suspects]
        for at, (suspect, link) in enumerate(zip(suspects, needed, strict=True)):
            try:
                data = yield from fetch_blocks(run, link, needed[at + 1 : at + STORE_BLOCKS_AT_ONCE], singly=True)
                self._spent += sum(map(len, data))
                self._erase_window(task, group, pending, facts, suspect, old_blocks(link, data))
            except (Corrupt, TooLarge) as error:
                self._skip(link.bucket, link.window_start, error)
                continue
            following = yield from self._writer.flush_if_full(task, group, pending)
            if following is None:
                return
            pending = following
        yield from self._writer.add(task, group, pending)

    @staticmethod
    def _to_read(suspect: Suspect, horizon: int, group: int) -> Link:
        """Return the link with only the blocks that are to be checked: all, if it may be split."""
        return (
            suspect.link if suspect.has_expired_rows else to_rewrite(suspect.link, suspect.owners, (), horizon, group)
        )

    def _erase_window(
        self,
        task: TableSink,
        group: int,
        pending: PendingLinks,
        facts: HiddenRows,
        suspect: Suspect,
        read: Sequence[OldBlock],
    ) -> None:
        """Add a window without the hidden rows of some of its blocks. Raises TooLarge."""
        run, writer = self._run, self._writer
        old, rows = without_hidden(suspect.link, [one.decoded.all_rows() for one in read], facts)
        old = as_cleaned(old, suspect.owners)
        if len(rows) == sum(one.block.rows for one in read):
            pending.changes.append(LinkChange([old]))
            return
        windows = [WindowPlan(old.window_start, old.window_end, old)]
        if suspect.has_expired_rows and not is_parts_table(task.table):
            windows = split_at_horizon(old, task.policy, run.settings, facts.horizon)
        parts = [rows] if len(windows) == 1 else [_within(rows, window) for window in windows]
        new = [writer.encode(task, group, old.bucket, *pair, read) for pair in zip(windows, parts, strict=True)]
        writer.replace(task, pending, [old], new)

    # ------------------------------------------------------------ files with dead blocks

    def _rewrite_files(self, hurry: bool) -> Script[None]:
        run = self._run
        named = yield from linked_files(run, may_lack=True)
        names = sorted(name for name, file in named.items() if not self._is_left_out((), [file.group]))
        unsure = [
            name for name in names if name > self._round.file and named[name].live_bytes != named[name].block_bytes
        ]
        for start in range(0, len(unsure), _FILES_PER_STEP):
            part, spent = unsure[start : start + _FILES_PER_STEP], self._spent
            if not hurry and self._may_defer((1 + bisect_left(names, part[0]) / len(names)) / 2):
                return
            yield from self._rewrite_part({name: named[name] for name in part})
            self._advance(file=part[-1])
            if self._spent > spent:
                yield from self._save()
        self._advance(step=REMOVAL, epoch=run.epoch.number)
        if run.object_groups:
            self._advance(quiet_us=run.stores.quiet_us)

    def _rewrite_part(self, named: dict[str, LinkedFile]) -> Script[None]:
        found = yield from read_footers(self._run, {name: file.group for name, file in named.items()})
        if len(found) < len(named):
            raise Unavailable(f"no cold node describes {min(named.keys() - found.keys())}")
        for table in sorted({file.table for file in named.values()}):
            footers = {name: one for name, one in found.items() if one is not None and named[name].table == table}
            footers = {name: one for name, one in footers.items() if not self._is_left_out(one.buckets, ())}
            with_dead = {name for name, footer in footers.items() if named[name].live_bytes < footer.block_bytes}
            whole = {name: footer.block_bytes for name, footer in footers.items() if name not in with_dead}
            buckets = self._run.reachable_of(sorted({one for footer in footers.values() for one in footer.buckets}))
            task = self._task(table)
            yield from self._write_and_link(task, self._copy_live(task, with_dead, whole, buckets))
            self._garbage.rewrite |= with_dead

    def _copy_live(
        self, task: TableSink, files: Collection[str], whole: Mapping[str, int], buckets: Sequence[int]
    ) -> Script[None]:
        """Copy the live blocks of `files`. Give the links to `whole` files the size of their blocks."""
        run = self._run
        for part in _parts(buckets):
            for bucket, (version, links) in (yield from versioned_links(run, part)).items():
                group = self._cold_group(bucket)
                pending = PendingLinks(bucket, version)
                live = []
                for link in links:
                    sized = link.with_file_sizes(whole)
                    if any(block.file in files for block in link.blocks):
                        live.append(sized)
                    elif sized != link:
                        pending.changes.append(LinkChange([sized]))
                needed = [to_rewrite(link, (), files, MIN_TIMESTAMP, group) for link in live]
                for at, (link, to_copy) in enumerate(zip(live, needed, strict=True)):
                    try:
                        data = yield from fetch_blocks(run, to_copy, needed[at + 1 : at + STORE_BLOCKS_AT_ONCE])
                    except Corrupt as error:
                        self._skip(bucket, link.window_start, error)
                        continue
                    self._writer.add_copy(task, group, pending, link, dict(zip(to_copy.blocks, data, strict=True)))
                    pending.rewritten_bytes += sum(map(len, data))
                    self._spent += sum(map(len, data))
                    if (following := (yield from self._writer.flush_if_full(task, group, pending))) is None:
                        break
                    pending = following
                else:
                    yield from self._writer.add(task, group, pending)

    # ------------------------------------------------------------ files that no link names

    def _check_removal(self) -> Script[None]:
        run, garbage, last = self._run, self._garbage, self._round
        yield from garbage.collect()
        left: Collection[str] = garbage.dead_by(last.epoch)
        if wait_s := self.unquiet_s:
            self._waits.append(f"a write to the object store may still take effect for {ceil(wait_s)} seconds")
        if not left:
            listed, unlisted = yield from files_on_disks(run)
            listed |= garbage.in_stores()
            self._waits += unlisted
            named = yield from linked_files(run)
            unnamed = {name: group for name, group in listed.items() if name not in named}
            left = yield from garbage.adopt(unnamed, last.epoch)
        if left:
            self._waits.append(f"{len(left)} files without live blocks are not yet removed, such as {min(left)}")
        if not self._waits:
            self._advance(step=ENDED)
            if not last.skipped:
                self._state = msgspec.structs.replace(self._state, erased_us=last.began_us)


def _within(rows: Rows, window: WindowPlan) -> Rows:
    low, high = timestamp_floor(window.start), timestamp_floor(window.end)
    return rows.only([low <= key < high for key in rows.keys])


def _is_of_dead_parts(link: Link) -> bool:
    """Return whether a link is all that is left of large values. Each has its own window, so these would pile up.

    Other empty links stay, to show a replica that is behind that it lacks items. Here that does not matter: parts are
    read one by one, and one that was deleted is never written again.
    """
    return is_parts_table(link.table) and not link.blocks and link.window_start > MANIFEST_TIMESTAMP


def _parts(buckets: Sequence[int]) -> Iterator[Sequence[int]]:
    return (buckets[start : start + _BUCKETS_AT_ONCE] for start in range(0, len(buckets), _BUCKETS_AT_ONCE))


# ---------------------------------------------------------------- purge


def purge_all(run: SinkRun, garbage: GarbageCollector, erasure: ColdErasure) -> Script[None]:
    """Purge the files of all tiers. What is left goes to the report's errors. Raises Fenced."""
    yield from purge_cold(run, garbage, erasure)
    yield from purge_nodes(run)


def purge_nodes(run: SinkRun) -> Script[None]:
    """Purge the files of storage and cache nodes, which is the last step of a purge."""
    # Twice, since a node that is done may catch up from one that is not.
    left = (yield from _purge_storage(run)) or (yield from _purge_storage(run))
    left += yield from _purge_caches(run)
    for reason in left:
        run.report.add_error(f"not erased: {reason}")
    run.report.purged = not run.report.errors


def purge_cold(run: SinkRun, garbage: GarbageCollector, erasure: ColdErasure) -> Script[None]:
    """Do a whole round. What could not be erased goes to the report's errors. Raises Fenced."""
    erasure.begin(run.time_us())
    errors = len(run.report.errors)
    for _ in range(_MAX_GRACE_PERIODS):
        if (yield from erasure.continue_round(hurry=True)) or len(run.report.errors) > errors or run.unclean:
            break
        # Ages of files are whole seconds.
        yield Sleep(ceil(max(run.settings.orphan_grace_s, erasure.unquiet_s)) or run.settings.back_off_s)
        yield from garbage.collect()
    else:
        yield from erasure.continue_round(hurry=True)
    for reason in run.report.erasure_waits_for:
        run.report.add_error(f"not erased: cold files: {reason}")


def _purge_caches(run: SinkRun) -> Script[list[str]]:
    """Have all cache nodes drop their disk caches. Return what is left: a silent node may be alive, with its files."""
    view, settings = run.view, run.settings
    if not (settings.has_disk_caches):
        return []
    message, done = Purge(view.random.randbytes(16)), set[str]()
    deadline = view.now() + settings.attempts * settings.call_timeout_s  # which outlasts the restart of one
    while True:
        nodes = [node for node in in_tiers(view.routing.topology.node_names(), "cache") if node not in done]
        answers, reasons = yield from Query(message, Purged, settings.timeouts).ask_all(nodes)
        done.update(node for node, answer in answers.items() if answer.done)
        left = [f"{node} does not purge: {reason}" for node, reason in reasons.items()]
        left += [f"{node} waits for {answer.waits_for}" for node, answer in answers.items() if not answer.done]
        if not left or view.now() >= deadline:
            return left
        yield Sleep(settings.back_off_s)


def _purge_storage(run: SinkRun) -> Script[list[str]]:
    """Have all storage nodes purge, and wait for them. Return what is left."""
    view, settings = run.view, run.settings
    rebalancing = view.routing.topology.rebalancing
    nodes = [node for group in run.storage_groups for node in view.routing.storage_nodes(group)]
    left = list(run.absent.values())
    ticket, has_kept = view.random.randbytes(16), KEPT_CHANGES.is_open(view.routing.topology.cluster_version)
    waiting, failures = dict.fromkeys(nodes, ""), dict.fromkeys(nodes, 0)
    recent: deque[list[str]] = deque(maxlen=_RECENT_STATES)
    changed_s, backoff = view.now(), Backoff(settings.back_off_s / 4, _LONGEST_POLL_S)
    # A move may bring rows from a node that has yet to purge to one that is done.
    while view.routing.topology.rebalancing == rebalancing and (rebalancing is None or not rebalancing.is_under_way):
        if not waiting:
            return left
        message = Purge(ticket, run.spared_changes_s() if has_kept else 0.0)
        answers, reasons = yield from Query(message, Purged, settings.timeouts).ask_all(waiting)
        unfinished, lacking = {}, {}
        for node in waiting:
            failures[node] = failures[node] + 1 if node in reasons else 0
            if (answer := answers.get(node)) is None:
                unfinished[node] = f"{node} does not purge: {reasons[node]}"
            elif answer.done:
                _note_kept(run, node, answer.kept_files)
            else:
                unfinished[node] = f"{node} waits for {answer.waits_for}"
                if answer.lacks_bytes:
                    lacking[node] = (
                        f"{node} lacks {ceil(answer.lacks_bytes / (1 << 20)):,} MiB of disk space: {_NO_ROOM}"
                    )
        has_losses = any(answer.has_losses for answer in answers.values())
        if has_losses and (loss := (yield from lasting_loss(view.routing.topology))):
            return [loss]
        waiting = unfinished
        if (state := sorted(unfinished.values())) not in recent:  # a node that keeps retrying repeats itself
            recent.append(state)
            changed_s = view.now()
        # Nodes may share a disk, so that one which goes on makes room for the others.
        if lacking and (lacking.keys() == waiting.keys() or view.now() - changed_s > _NO_ROOM_S):
            return list((waiting | lacking).values())
        is_stalled = view.now() - changed_s > STALL_TIMEOUT_S
        failed = {group_of(node) for node in waiting if is_stalled or failures[node] >= settings.attempts}
        for node in sorted(waiting, key=lambda node: not failures[node]):
            if group_of(node) in failed:  # its peers may wait for it
                left.append(waiting.pop(node))
        if waiting:
            yield Sleep(backoff.next_s())
    return [_MOVING]


def _note_kept(run: SinkRun, node: str, paths: list[str]) -> None:
    if paths:
        run.report.kept_files[node] = paths
    else:
        run.report.kept_files.pop(node, None)
