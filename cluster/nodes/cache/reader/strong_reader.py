"""Strong reads through the memory tier (*pure*, scripts of `effects.py`).

A batch of reads costs one parallel round trip. For each timeline, the first replica that is not suspected gets a
`Check` ("I have version v"), and the next ones, up to a majority, get `AskVersions`. Then `votes` determines
the version; data at it or later, from a replica that has applied it, answers the reads:

    round -> version proven, data at it    -> answer, keep the page
          -> too few responses             -> ask the remaining replicas
          -> version proven, data behind   -> Check where it was applied (or accepted, with the proof that it counts)
          -> undecided                     -> ask the third replica and the ballot's owner; then all again; then
                                              have one replica settle the open entry, with doubling back-off
          -> blocks or older rows missing  -> read them

Every script returns a `StepResult`: the reads it has answered, and further scripts for those that need more. So the one
slow request of a batch continues separately and delays no others. Each read gets its answer by its deadline, or
Unavailable.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Protocol

from ....base.support.backoff import doubled_s
from ....base.support.counters import Counters
from ....base.support.majority import is_majority
from ....errors import Corrupt, ProtocolError, Unavailable
from ....infra.scripting.effects import Call, CallFailed, Script, Sleep
from ....infra.scripting.health.suspicion import Suspicion
from ....infra.scripting.votes import PROVEN, SHORT, Verdict, Votes
from ....model.blocks.block import DecodedBlock
from ....model.blocks.block_cache import BlockCache
from ....model.incarnations import Incarnations
from ....model.keys import bucket_of, timeline_digest
from ....model.messages import (
    OK,
    AskVersions,
    Checked,
    Failure,
    Message,
    Settle,
    Settled,
    Versions,
    pack_i64,
    unpack_i64,
)
from ....model.placement.routing import Routing
from ..pages.heads import is_head
from ..pages.horizons import KnownHorizons
from ..pages.labels import MAX_REPLICAS, Label, pack_label
from ..pages.page import CachedPage
from ..pages.page_cache import PageCache
from ..pages.runs import MAX_PAGED_ITEMS
from .answer_builder import AnswerBuilder, plain_answer
from .block_prefetch import BlockPrefetcher
from .block_reader import BlockReader
from .excerpts import ExcerptReader
from .merged_range import StartOver
from .newest_rows import MIN_LOOK_UPS, NodeBatch, add_to_batches
from .page_revalidation import PageRevalidator
from .read_timeouts import ReadTimeouts
from .requests import (
    Moved,
    Outgoing,
    Quarantined,
    Read,
    ReadJob,
    ReadScript,
    StepResult,
    TimelineRead,
    take_checked,
    take_versions,
)
from .round_planner import RoundPlanner
from .settings import ReaderSettings
from .standby_replicas import StandbyReplicas

_MAX_BLOCKS_HELD = 8  # maximum number of decoded blocks that one script reads at a time
_COLD_TIER_IS_LATE = "the cold tier did not return its blocks in time"

DISK_PAGE_ITEMS = 32  # that a miss fetches for the disk, unless it wants more: each later read loads all of them
_ENOUGH_ITEMS = 16  # a newest page of this many is stored as it was asked for: its readers will ask the same again


class PageStore(Protocol):
    """Takes the pages that don't all fit into memory: see `disk/disk_cache.py`."""

    @property
    def takes_pages(self) -> bool: ...

    def put(self, timeline: bytes, page: CachedPage, current_at: float) -> None: ...


class StrongReader:
    """Answers reads of one storage group's timelines. All methods are called from one thread."""

    def __init__(
        self,
        routing: Routing,
        cache: PageCache,
        blocks: BlockCache[DecodedBlock],
        *,
        clock: Callable[[], float],
        random: Random,
        settings: ReaderSettings | None = None,
        counters: Counters | None = None,
    ) -> None:
        """`clock`: monotonic seconds."""
        self.settings = settings or ReaderSettings()
        self.cache = cache
        self.disk: PageStore | None = None
        self.horizons = KnownHorizons()
        self.counters = counters or Counters()
        self.suspicion = Suspicion(clock, first_s=self.settings.suspect_s, longest_s=self.settings.suspect_max_s)
        self.suspicion.set_topology(routing.topology)
        self._routing = routing
        self._planner = RoundPlanner(routing, self.suspicion)
        self._digest_seed = routing.topology.digest_seed
        self._clock = clock
        self._random = random
        self._settling: set[bytes] = set()
        self._incarnations = Incarnations()
        self.timeouts = ReadTimeouts(self.settings, self.suspicion, clock)
        self._revalidator = PageRevalidator(self.suspicion, self._incarnations, self.counters, self.timeouts)
        self._standby = StandbyReplicas(cache, self._planner, self.suspicion, self.settings.work_timeout_s)
        self.excerpts = ExcerptReader(self._planner, self.suspicion, self.timeouts, self.counters)
        self._block_reader = BlockReader(
            routing,
            blocks,
            self.suspicion,
            self.counters,
            self.timeouts,
            clock=clock,
            back_off_s=self.settings.back_off_s,
        )
        self.prefetcher = BlockPrefetcher(self._block_reader, clock)

    def update(self, routing: Routing) -> None:
        """Use another routing from the next batch on."""
        self._routing = routing
        self._digest_seed = routing.topology.digest_seed
        self._planner.routing = routing
        self._block_reader.routing = routing
        self.suspicion.set_topology(routing.topology)

    def is_resident(self, read: Read) -> bool:
        """Return whether the cached page covers the read, so that one version check answers it."""
        page = self.cache.peek(read.timeline)
        return page is not None and read.is_covered_by(page)

    def revalidate(
        self, pages: Sequence[CachedPage], group: int, later: dict[CachedPage, CachedPage] | None = None
    ) -> Script[list[int]]:
        """Check whether pages of a storage group are current; return the indices of those that can't be proven so.

        All reads that share the result must have arrived before the script runs. `later`: gets, for some outdated
        pages, the page that is proven in their place.
        """
        if group >= self._routing.topology.storage_groups:  # it was removed
            return _revalidate_none(pages)
        on_later = None
        if later is not None:
            on_later = partial(self._cache_later, later, self._clock())
        return self._revalidator.revalidate(pages, self._routing.storage_nodes(group), on_later)

    def _cache_later(
        self, later: dict[CachedPage, CachedPage], began: float, timeline: bytes, old: CachedPage, page: CachedPage
    ) -> None:
        page = later[old] = page.trim(self.settings.max_page_items, self.settings.max_page_bytes)
        page.label = Label.of(old)._replace(version=page.version).packed()
        self.cache.put(timeline, page)
        self.store(timeline, page, began)
        self.counters.add("deltas")

    def cache_longer(self, timeline: bytes, page: CachedPage, longer: CachedPage, began: float) -> None:
        """Cache a page in the place of a shorter one of its version, which was proven after `began`."""
        if self.cache.peek(timeline) is page:
            longer = longer.trim(self.settings.max_page_items, self.settings.max_page_bytes)
            longer.label = page.label
            self.cache.put(timeline, longer)
            self.store(timeline, longer, began)

    def probes(self) -> list[ReadJob]:
        """Return the probes of suspected nodes that are due."""
        if not self.suspicion:
            return []
        return [ReadJob(self._probe(node, query, urgent=False), []) for node, query in self.suspicion.due()]

    def batch(self, reads: Sequence[Read]) -> ReadScript:
        """Answer `reads`, as far as one round trip can. All of them must have arrived before the script runs."""
        by_timeline: dict[bytes, list[Read]] = {}
        for read in reads:
            by_timeline.setdefault(read.timeline, []).append(read)
        self.counters.add("batches")
        self.counters.add("batch_items", len(reads))
        cache, is_full, slots = self.cache, not self.cache.has_room, []
        is_for_disk = is_full and self.disk is not None and self.disk.takes_pages
        has_many = len(by_timeline) >= MIN_LOOK_UPS
        for (timeline, group), order in zip(by_timeline.items(), self._planner.orders(list(by_timeline)), strict=True):
            page = cache.get(timeline)
            if page is not None and not page.keys and all(_starts_anew(read, page) for read in group):
                page = None
            warm, is_short, most_items = False, False, self.settings.page_items
            if page is None and all(read.in_part for read in group):
                # in the place of an excerpt: later feeds would load a long page in vain, again and again
                most_items = 1
            elif page is None and is_for_disk:
                is_enough = group[0].limit >= _ENOUGH_ITEMS and not group[0].key
                warm, most_items = True, min(most_items, _ENOUGH_ITEMS if is_enough else DISK_PAGE_ITEMS)
            elif page is None:
                warm = cache.is_warm(timeline)
                # In a full cache, items that nobody has asked for would displace those that are read.
                is_short = is_full and all(read.limit and not (read.key or read.part) for read in group)
            elif timeline in cache.short and not all(read.is_covered_by(page) for read in group):
                cache.short.remove(timeline)
                page, warm = None, True
            elif all(_lies_below(read, page) for read in group):
                page = None  # bringing it up to date would not help them
            slots.append(self._new_slot(timeline, order, page, group, warm, most_items, is_short=is_short))
            if has_many and page is None and group[0].key:
                slots[-1].is_look_up = all(read.key and not read.part for read in group)
        step = yield from self._round(slots)
        step.then += self._standby.due()
        return step

    # ------------------------------------------------------------ one round

    def _slot(self, timeline: bytes, page: CachedPage | None, reads: list[Read]) -> TimelineRead:
        """Create the state of a timeline for reads that go on, or start over."""
        return self._new_slot(
            timeline, self._planner.orders([timeline])[0], page, reads, False, self.settings.page_items
        )

    def _new_slot(
        self,
        timeline: bytes,
        order: tuple[int, list[str]],
        page: CachedPage | None,
        reads: list[Read],
        warm: bool,
        page_items: int,
        *,
        is_short: bool = False,
    ) -> TimelineRead:
        """Create the state of a timeline for a strong read. `order`: see `RoundPlanner.orders`."""
        priority, nodes = order
        slot = TimelineRead(timeline, nodes, page, reads, Votes(len(nodes)), priority, self._incarnations.generation)
        slot.is_short, slot.began = is_short, self._clock()
        slot.plan_rows(page_items, fetch_page=warm)
        self._planner.plan_first(slot)
        return slot

    def _round(self, slots: list[TimelineRead]) -> ReadScript:
        """Send the planned requests of the slots, and answer the reads for which that suffices."""
        step = StepResult()
        outgoing: defaultdict[str, Outgoing] = defaultdict(Outgoing)
        for slot in slots:
            if slot.check_at is not None:
                outgoing[slot.check_at].checks.append(slot)
            for node in slot.ask_at:
                outgoing[node].asks.append(slot)
        calls: list[Call] = []
        asked: list[list[TimelineRead]] = []
        rounds = max([slot.rounds for slot in slots])
        left_s = max([read.deadline for slot in slots for read in slot.reads]) - self._clock()
        for node, out in outgoing.items():
            if out.checks:
                check = out.check()
                self.prefetcher.expect(check, out.checks)
                calls.append(self.timeouts.call(node, check, left_s, rounds))
                asked.append(out.checks)
            if out.asks:
                calls.append(self.timeouts.call(node, out.ask(), left_s, rounds))
                asked.append(out.asks)
        self.counters.add("version_checks", sum(map(len, asked)))
        try:
            replies = yield calls
        finally:
            for call in calls:
                self.prefetcher.forget(call.message)
        for call, group, reply in zip(calls, asked, replies, strict=True):
            self._record_reply(call, group, reply)
        unsettled = []
        batches: dict[str, NodeBatch] = {}
        for slot in slots:
            verdict = self._verdict(slot)
            if verdict.state != PROVEN or slot.data_version < verdict.version:
                unsettled.append(slot)
            elif not add_to_batches(slot, self._block_reader, batches):
                self._finish(slot, step)
            elif slot.is_look_up:
                self.cache.forget_request(slot.timeline)
        for node, batch in batches.items():
            reads = _reads_of(list(batch.slots))
            _wait_for(reads, _COLD_TIER_IS_LATE)
            step.then.append(ReadJob(self._read_batch(node, batch, reads), reads, heavy=True))
        if unsettled:
            self._schedule_next(unsettled, step)
        if self.suspicion:
            urgent = self._planner.lacks_nodes(slots)
            for node, query in self.suspicion.due(urgent=urgent):
                step.then.append(ReadJob(self._probe(node, query, urgent=urgent), []))
        return step

    def _record_reply(self, call: Call, slots: list[TimelineRead], reply: Message | CallFailed) -> None:
        """Record a node's response, or its failure."""
        node = call.node
        try:
            if isinstance(reply, Checked | Versions) and not self._incarnations.is_current(node, reply.incarnations):
                raise ProtocolError(f"{node} responded for an incarnation that was replaced")
            if isinstance(reply, Checked):
                take_checked(node, reply, slots)
            elif isinstance(reply, Versions):
                take_versions(node, reply, slots)
            else:
                self._note_failure(call, slots, reply)
                return
        except ProtocolError as error:
            for slot in slots:
                slot.failed.add(node)
                slot.why = error.message
            self.counters.add("bad_answers")
            return
        if node in self.suspicion:
            self.suspicion.trust(node, at_once=self._planner.lacks_nodes(slots))

    def _note_failure(self, call: Call, slots: list[TimelineRead], reply: Message | CallFailed) -> None:
        node = call.node
        if isinstance(reply, Failure) and reply.kind == "TooLarge":
            for slot in slots:
                slot.why = f"{node}: {reply.message}"
                if len(slots) == 1 and not slot.halve():
                    slot.failed.add(node)
                slot.alone = True
            return
        if isinstance(reply, CallFailed):
            why = f"{node}: {reply.reason}"
        elif isinstance(reply, Failure):
            why = f"{node}: {reply.message}"
        else:
            why = f"{node} sent an unexpected response ({type(reply).__name__})"
        is_hurried = isinstance(reply, CallFailed) and reply.sent and self.timeouts.was_hurried(call)
        for slot in slots:
            slot.failed.add(node)
            slot.why = (slot.why or why) if is_hurried else why  # a node that had no time is not the cause
        if is_hurried:
            return
        self.counters.add("node_failures")
        self.suspicion.blame(node, reply, AskVersions([slots[0].timeline]))

    def _probe(self, node: str, query: Message, *, urgent: bool) -> ReadScript:
        """Check whether a suspected node is back. `urgent`: too few others are left."""
        (reply,) = yield [self.timeouts.call(node, query, self.settings.work_timeout_s)]
        if not isinstance(reply, CallFailed | Failure):
            self.suspicion.trust(node, at_once=urgent)
        return StepResult()

    # ------------------------------------------------------------ further rounds

    def _verdict(self, slot: TimelineRead) -> Verdict:
        if slot.generation != self._incarnations.generation:
            slot.generation = self._incarnations.generation
            slot.votes.answers.clear()
            slot.first_proven = -1
        if 0 <= slot.first_proven <= slot.data_version:
            # The data may come with news of a further entry, but that was chosen after the reads began, if at all.
            # Else they would chase a busy timeline for ever.
            return Verdict(PROVEN, slot.first_proven, None, [])
        if slot.proven < 0:
            verdict = slot.votes.verdict()
            if verdict.state == PROVEN and slot.first_proven < 0:
                slot.first_proven = verdict.version
            return verdict
        # A settled Prepare proves as much as a majority of answers.
        answers = slot.votes.answers
        if not is_majority(len(answers), len(slot.order)):
            return Verdict(SHORT, slot.proven, None, [])  # the horizon needs responses of a majority
        nodes = [node for node in answers if node == slot.proven_at or answers[node][0] >= slot.proven]
        return Verdict(PROVEN, slot.proven, None, nodes)

    def _schedule_next(self, slots: list[TimelineRead], step: StepResult) -> None:
        """Schedule the next step of each slot: a round at once, a round after a pause, or settling its open entry."""
        at_once: list[TimelineRead] = []
        later: list[TimelineRead] = []
        for slot in slots:
            if not self._expire(slot, step):
                continue
            if slot.alone and slot.failed and (half := len(slot.reads) // 2):  # too large even at the least limits
                for reads in (slot.reads[:half], slot.reads[half:]):
                    part = self._slot(slot.timeline, slot.page, reads)
                    step.then.append(ReadJob(self._round([part]), reads, heavy=True))
                continue
            slot.rounds += 1
            verdict = self._verdict(slot)
            if self._planner.plan_next(slot, verdict):
                if slot.alone:
                    step.then.append(ReadJob(self._round([slot]), slot.reads, heavy=True))
                else:
                    at_once.append(slot)
            elif verdict.state == SHORT or not slot.waited:
                slot.waited = True
                later.append(slot)
            else:
                slot.waited = False
                step.then.append(ReadJob(self._settle(slot, max(verdict.version, 1)), slot.reads))
        if at_once:
            step.then.append(ReadJob(self._round(at_once), _reads_of(at_once)))
        if later:
            step.then.append(ReadJob(self._round_after_pause(later), _reads_of(later)))

    def _expire(self, slot: TimelineRead, step: StepResult) -> bool:
        """Fail the reads whose deadline has passed, or whose timeline has moved. Return whether others are left."""
        if is_majority(len(slot.quarantines), len(slot.order)):
            self._fail(slot.reads, Quarantined(f"{', '.join(slot.quarantines)} have it in quarantine"), step)
            slot.reads = []
            return False
        if self._has_moved(slot):
            self._fail(slot.reads, Moved("the timeline belongs to another storage group by now"), step)
            slot.reads = []
            return False
        last = slot.why or "an entry stayed open"
        why = f"no majority of storage group {slot.order[0].split('-')[1]} reported the version in time; last: {last}"
        _wait_for(slot.reads, why)
        slot.reads = self._fail_expired(slot.reads, why, step)
        return bool(slot.reads)

    def _has_moved(self, slot: TimelineRead) -> bool:
        """Return whether another storage group serves the timeline, according to the routing or to these replicas.

        A replica that lags behind has no vote either, but only for a moment.
        """
        if slot.is_foreign and is_majority(len(slot.absent), len(slot.order)):
            return True
        return self._routing.storage_order(slot.timeline)[0] not in slot.order

    def _fail_expired(self, reads: list[Read], why: str, step: StepResult) -> list[Read]:
        """Return the reads whose deadline has not passed; fail the others."""
        now = self._clock()
        if all(read.deadline > now for read in reads):
            return reads
        self._fail([read for read in reads if read.deadline <= now], Unavailable(why), step)
        return [read for read in reads if read.deadline > now]

    def _pause_s(self, repeats: int) -> float:
        """Return a random pause, with a limit that doubles."""
        bound_s = doubled_s(self.settings.back_off_s, repeats, self.settings.back_off_max_s)
        return bound_s * (0.5 + 0.5 * self._random.random())

    def _round_after_pause(self, slots: list[TimelineRead]) -> ReadScript:
        """Ask all replicas again after a pause."""
        yield Sleep(self._pause_s(max(slot.rounds for slot in slots)))
        step = StepResult()
        ready = []
        for slot in slots:
            if self._expire(slot, step):
                self._planner.plan_all(slot, self._verdict(slot))
                ready.append(slot)
        if ready:
            rest = yield from self._round(ready)
            step.done += rest.done
            step.then += rest.then
        return step

    def _settle(self, slot: TimelineRead, entry: int) -> ReadScript:
        """Have one replica find out whether `entry` was chosen; only one script at a time does so per timeline."""
        step = StepResult()
        yield Sleep(self._pause_s(slot.settles))
        if not self._expire(slot, step):
            return step
        slot.settles += 1
        if slot.timeline not in self._settling:
            self._settling.add(slot.timeline)
            try:
                yield from self._settle_once(slot, entry)
            finally:
                self._settling.discard(slot.timeline)
        if self._verdict(slot).state == PROVEN and slot.data_version >= slot.proven >= 0:
            self._finish(slot, step)
            return step
        self._planner.plan_all(slot, self._verdict(slot))
        rest = yield from self._round([slot])
        step.done += rest.done
        step.then += rest.then
        return step

    def _settle_once(self, slot: TimelineRead, entry: int) -> Script[None]:
        node = self._planner.settler(slot, self._verdict(slot))
        left_s = max(read.deadline for read in slot.reads) - self._clock()
        timeout_s = max(0.001, min(self.settings.settle_timeout_s * (1 << min(slot.settles - 1, 6)), left_s))
        self.counters.add("settles")
        query = Settle([slot.timeline], pack_i64([entry]), max(1, int(timeout_s * 1000)))
        quiet_s = self.timeouts.quiet_within(node, left_s)
        call = Call(node, query, 1.1 * timeout_s + 0.05, quiet_s, quiet_s)
        (reply,) = yield [call]
        if isinstance(reply, Settled) and len(reply.outcomes) == 1 and len(reply.versions) == 8:
            (version,) = unpack_i64(reply.versions)
            if reply.outcomes[0] == OK and version >= entry - 1:
                # Either `entry` is chosen, or a majority had not accepted it: then entry - 1 is the version.
                slot.proven, slot.proven_at = version, node
                slot.why = ""
            else:
                slot.why = f"{node} could not settle entry {entry}"
        else:
            self._note_failure(call, [slot], reply)

    # ------------------------------------------------------------ data

    def _finish(self, slot: TimelineRead, step: StepResult) -> None:
        """Answer the reads: the version is proven, and the data is at least at it."""
        if self._finish_plain(slot, step):
            return
        if slot.page is not None and slot.page.horizon > slot.horizon:  # it was reset, and the page would hide items
            self.cache.drop(slot.timeline)
            step.then.append(ReadJob(self._round([self._slot(slot.timeline, None, slot.reads)]), slot.reads))
            return
        try:
            work = AnswerBuilder(slot, self._block_reader.kept)
        except StartOver as reason:
            self._start_over(slot, slot.reads, reason, step)
        else:
            self._conclude(work, step)

    def _finish_plain(self, slot: TimelineRead, step: StepResult) -> bool:
        """Answer a miss if that takes no merging and no more data, as most do. Return whether it was such a one."""
        if slot.page is not None or len(slot.reads) > 1:
            return False
        (read,) = slot.reads
        read.answer, page = plain_answer(slot, read)
        if read.answer is None:
            return False
        step.done.append(read)
        self.counters.totals["misses"] += 1
        if page is not None:
            self._cache_page(slot, page)
        return True

    def _conclude(self, work: AnswerBuilder, step: StepResult) -> None:
        """Answer the reads that the data covers and cache the page; the others read blocks, or older rows."""
        done = work.answer(self._clock())
        step.done += done
        if done:
            self._count(work, done)
        self._cache_page(work.slot, work.base)
        work.reads = self._fail_expired(work.reads, "older items or cold blocks were not read in time", step)
        if work.reads and work.pending:
            _wait_for(work.reads, _COLD_TIER_IS_LATE)
            step.then.append(ReadJob(self._read_blocks(work), work.reads, heavy=True))
        elif work.reads:
            _wait_for(work.reads, "the storage tier did not return older items in time")
            for page, reads in work.remaining_by_page():
                step.then.append(ReadJob(self._round([self._slot(work.slot.timeline, page, reads)]), reads))

    def _count(self, work: AnswerBuilder, done: list[Read]) -> None:
        page = work.slot.page if work.same else None
        hits = 0
        if page is not None:
            for read in done:
                hits += read.is_covered_by(page)
        self.counters.add("hits", hits)
        self.counters.add("misses", len(done) - hits)
        if work.delta_items:
            self.counters.add("deltas")

    def _cache_page(self, slot: TimelineRead, page: CachedPage | None) -> None:
        if page is None or page.high:
            return
        if page is not slot.page:
            page = page.trim(self.settings.max_page_items, self.settings.max_page_bytes)
            digest = timeline_digest(slot.timeline, self._digest_seed)
            page.label = pack_label(digest, page.version, *self._horizon_hashes(slot), slot.priority)
            self.cache.put(slot.timeline, page)
            if slot.is_short and page.low and self.cache.peek(slot.timeline) is page:
                self.cache.short.add(slot.timeline)
            if slot.page is None or page.version != slot.page.version or page.low < slot.page.low:
                self.store(slot.timeline, page, slot.began)
        elif page.label:
            label = Label.of(page)
            page.label = label._replace(horizon_hashes=self._horizon_hashes(slot, label.horizon_hashes)).packed()
        if page.label and self.cache.budget_bytes:
            self.horizons.learn(slot.timeline, page)

    def store(self, timeline: bytes, page: CachedPage, current_at: float) -> None:
        """Offer a proven page to the disk. Not a hot one: a copy for each of its changes would push out all others."""
        if self.disk is not None and not self.cache.has_room and not self.cache.is_protected(timeline):
            self.disk.put(timeline, page, current_at)

    def _horizon_hashes(self, slot: TimelineRead, known: Sequence[int] = (0,) * MAX_REPLICAS) -> tuple[int, ...]:
        """Return each replica's horizon hash: the one it has just reported, or else the one in `known`.

        A horizon hash that all have reported stands for the same horizons at any replica (see `Same`), so it counts for
        those that were not asked, too. They can then confirm the page as soon as another one fails.
        """
        if slot.horizons_differ:  # during a reset the lower one is the newer, and its hash must not confirm the page
            return (0,) * MAX_REPLICAS
        if len(reported := set(slot.horizon_hashes.values())) == 1:
            return (*reported,) * MAX_REPLICAS
        group = self._routing.storage_group_of(bucket_of(slot.timeline))
        nodes = self._routing.storage_nodes(group)
        horizon_hashes = [
            slot.horizon_hashes.get(node, horizon_hash) for node, horizon_hash in zip(nodes, known, strict=False)
        ]
        return (*horizon_hashes, *known[len(horizon_hashes) :])

    def _read_batch(self, node: str, batch: NodeBatch, reads: list[Read]) -> ReadScript:
        """Answer reads with the rows of one cold node. Those that it does not return are read block by block."""
        step, left_s = StepResult(), max([read.deadline for read in reads]) - self._clock()
        for slot in batch.take((yield from self._block_reader.newest_rows(node, batch.query, batch.refs[0], left_s))):
            self._finish(slot, step)
        step.then += self._cold_probes()
        return step

    def _cold_probes(self) -> list[ReadJob]:
        return [ReadJob(_without_result(probe), []) for probe in self._block_reader.probes()]

    def _read_blocks(self, work: AnswerBuilder) -> ReadScript:
        """Read the blocks that ranges need, then answer from them."""
        step = StepResult()
        deadline = max(read.deadline for read in work.reads)

        def wanted() -> bool:
            return any(read.wanted() for read in work.reads)

        error: Corrupt | Unavailable
        try:
            while work.pending:
                if work.resume():
                    yield Sleep(0.0)  # other reads are served between the steps of a long one
                    if self._clock() >= deadline or not wanted():
                        raise Unavailable("the deleted items of cold blocks were not passed in time")
                refs = work.needed()[:_MAX_BLOCKS_HELD]
                found = yield from self._block_reader.read(
                    refs, work.owner, deadline, wanted, ahead=work.ahead(), on_delay=partial(_wait_for, work.reads)
                )
                for merged_range in work.pending:
                    for ref, block in found:
                        merged_range.add(ref, block)
                work.gather()
        except StartOver as reason:
            self._start_over(work.slot, work.reads, reason, step)
            return step
        except (Corrupt, Unavailable) as failure:
            error = failure
        else:
            self._conclude(work, step)
            return step
        finally:
            step.then += self._cold_probes()
        if len(work.reads) == 1 or isinstance(error, Unavailable):
            self._fail(work.reads, error, step)
        else:  # only one of these reads may need the damaged block
            for read in work.reads:
                again = self._slot(work.slot.timeline, work.slot.page, [read])
                step.then.append(ReadJob(self._round([again]), [read]))
        return step

    def _start_over(self, slot: TimelineRead, reads: list[Read], reason: StartOver, step: StepResult) -> None:
        """Restart reads, at another replica first: the one that returned the links may lag behind."""
        linkers = slot.linkers | {slot.data_from}
        if slot.restarts >= self.settings.max_restarts:
            # A minority may all lag. Then the client tries again, until they have caught up or others answer.
            is_gone = reason.file and is_majority(len(linkers), len(slot.order))
            gone = Corrupt(str(reason), file=reason.file, offset=reason.offset)
            self._fail(reads, gone if is_gone else Unavailable(str(reason)), step)
            return
        again = self._slot(slot.timeline, slot.page, reads)
        again.restarts, again.linkers = slot.restarts + 1, linkers
        first = again.restarts % len(again.order)
        again.order = again.order[first:] + again.order[:first]
        self._planner.plan_first(again)
        step.then.append(ReadJob(self._round([again]), reads))

    @staticmethod
    def _fail(reads: list[Read], error: Corrupt | Unavailable, step: StepResult) -> None:
        for read in reads:
            read.answer = error
            step.done.append(read)


def _starts_anew(read: Read, head: CachedPage) -> bool:
    """Return whether a read had better ignore a page without items: a first read is cheaper than extending that.

    Not one that begins further down: its items would belong to no page, and so stay out of the cache. Nor a read
    of an item, if the page was fetched: fetching it again would bring no more.
    """
    goes_on = read.key if read.limit else not is_head(head)
    return not (read.in_part or goes_on or read.is_covered_by(head))


def _lies_below(read: Read, page: CachedPage) -> bool:
    """Return whether a read wants only items that are older than a page, or so many that it would not extend it."""
    if read.in_columns and read.limit > MAX_PAGED_ITEMS and not read.is_covered_by(page):
        return True
    return b"" < read.key < page.low and not read.oldest


def _revalidate_none(pages: Sequence[CachedPage]) -> Script[list[int]]:
    yield Sleep(0)
    return list(range(len(pages)))


def _without_result(script: Script[None]) -> ReadScript:
    yield from script
    return StepResult()


def _wait_for(reads: list[Read], why: str) -> None:
    for read in reads:
        read.waits_for = why


def _reads_of(slots: list[TimelineRead]) -> list[Read]:
    return [read for slot in slots for read in slot.reads]
