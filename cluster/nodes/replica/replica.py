"""One replica of a storage group, as a pure object: messages and time in, messages out.

    replica.write(now, reply_id, message)      a client's write batch
    replica.settle(now, reply_id, message)     a reader's request to determine whether an entry was chosen
    ask(replica, now, reply_id, message)       any other request (`query_dispatch.py`)
    replica.peer(now, sender, batch)           a batch of messages from another replica
    replica.tick(now)                          time passes
    replica.durable(now, batch)                the engine has fsync'd its batches up to this one
    replica.take(now) -> Output                what may be sent: responses by reply id, batches by peer

For safety, each step must run in this order: hand in the inputs, `take` and send, `engine.commit()`, `engine.sync()`,
`durable`, `take` and send. Anything that depends on a write stays in the outbox until `durable` has named its batch.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence, Set

import msgspec

from ...base.support.admission import overloaded
from ...base.support.counters import Counters
from ...errors import InvalidRequest, Unavailable
from ...model.keys import bucket_of, has_right_bucket, is_system
from ...model.messages import (
    QUARANTINED,
    UNAVAILABLE,
    Accept,
    Accepted,
    AcceptedAll,
    Accepts,
    AskAccepted,
    BeginRestore,
    BootId,
    BootIds,
    Checked,
    Chosen,
    ChosenAll,
    Dumped,
    Entries,
    Excerpts,
    Fetch,
    Lost,
    Message,
    Nack,
    Overlay,
    PeerBatch,
    PeerMessage,
    Pong,
    Prepare,
    Promise,
    Restore,
    Scanned,
    Settle,
    Settled,
    SingleMessage,
    State,
    Unheard,
    WatchChanges,
    Write,
    pack_i64,
    replica_of,
    unpack_i64,
)
from ...model.messages.peers import PATIENT_NOTICES
from ...model.placement.bucket_set import BucketSet
from .paxos.accept_batches import AcceptReceiver
from .paxos.acceptor import Acceptor
from .paxos.catch_up import CatchUp
from .paxos.intake import MAX_TIMEOUT_MS, Intake
from .paxos.learning import Learning
from .paxos.member import HELLO_S, JOINING, LEARNING, VOTING, Member
from .paxos.peer_messages import is_sound, parts_of
from .paxos.proposer import Proposer
from .paxos.relearning import Relearning
from .queries.ages import AgeScans
from .queries.cuts import Cuts
from .queries.digests import DigestIndex
from .queries.dumps import Dumps
from .queries.overlays import Overlays
from .queries.reads import Reads
from .queries.sink_scans import SinkScans
from .queries.timeline_inspector import TimelineInspector
from .queries.watchers import Watchers
from .state import loops
from .state.core import Core
from .state.engine import Engine
from .state.link_index import LinkIndex
from .state.lost_timelines import read_lost
from .state.quarantine import Quarantine, is_node_failure
from .state.rows import Record
from .state.settings import ReplicaSettings
from .state.timeline import SettleWaiter, Timeline, WaitingMessage
from .state.version_cache import VersionCache
from .upkeep.handover import Handover
from .upkeep.maintenance import Maintenance
from .upkeep.old_changes import OldChanges
from .upkeep.old_entries import OldEntries
from .upkeep.old_receipts import OldReceipts
from .upkeep.old_segments import OldSegments
from .upkeep.restores import Restores
from .upkeep.row_purger import RowPurger
from .writes.expired_writes import ExpiredWrites
from .writes.item_counts import CountedPart, PartRead
from .writes.shortening import PendingCount

_FOR_LEARNERS = (Entries, State)
_OF_ACCEPT_BATCHES = (Accepts, AcceptedAll, ChosenAll, Unheard)
_FEW_MESSAGES = 4  # their timelines are usually in memory, and not worth loading together


class Output(msgspec.Struct):
    """What may leave this replica: responses by the caller's reply id, and message batches by peer.

    `reads`: to be answered with `Replica.counted`.
    """

    replies: list[tuple[int, Message]] = []
    peers: list[tuple[int, PeerBatch]] = []
    reads: list[tuple[PendingCount, PartRead]] = []


class Replica(Member):
    """A replica of one storage group; see the module's docstring.

    `owned`: buckets of this group, ascending. `buckets`: number of buckets in the whole cluster. `past`: numbers of
    earlier boots of this folder in this incarnation, oldest first. `learner`: whether the replica lost its data.
    `versions`: the version cache of this boot; None for a small one in memory. `quarantine`: that of the node; None to
    have every error raised. `wall_us`: the time for writes. `deletion_time_us`: the time by which the sink may delete
    items; None for the same.
    """

    def __init__(
        self,
        *,
        replica: int,
        replicas: int,
        boot_id: BootId,
        buckets: int,
        owned: Sequence[int],
        engine: Engine,
        settings: ReplicaSettings,
        rng: random.Random,
        wall_us: Callable[[], int],
        counters: Counters,
        past: Sequence[int] = (),
        learner: bool = False,
        versions: VersionCache | None = None,
        quarantine: Quarantine | None = None,
        deletion_time_us: Callable[[], int] | None = None,
    ) -> None:
        if quarantine is not None:
            quarantine.lose(Lost() if learner else read_lost(engine), buckets)
            if learner:
                quarantine.clear()  # of data that is gone
        self.core = Core(
            replica=replica,
            replicas=replicas,
            boot_id=boot_id,
            buckets=buckets,
            engine=engine,
            settings=settings,
            rng=rng,
            wall_us=wall_us,
            counters=counters,
            versions=versions,
            quarantine=quarantine,
            deletion_time_us=deletion_time_us,
        )
        self._isolates_errors = self.core.isolation.is_on
        self.core.isolation.is_on &= not learner  # a learner that skipped a timeline would vote on it after a restart
        self.core.expiry.is_paused = learner  # the horizon that it has copied so far may have been reset since
        self.core.owned = BucketSet.of(owned, buckets)
        self._listed, self._owned = self.core.owned, list(owned)  # the same buckets as a set and in order
        self.links = LinkIndex(self.core)
        self.acceptor = Acceptor(self.core)
        self.proposer = Proposer(self.core, self.acceptor, self.links)
        self.shortening = self.proposer.values.shortening
        self.intake = Intake(self.core, self.proposer, ExpiredWrites(self.core, self.links, self._settle_in_background))
        self.accept_receiver = AcceptReceiver(self.core, self.acceptor)
        self.catch_up = CatchUp(self.core, self.acceptor)
        self.maintenance = Maintenance(self.core, self.acceptor, self.links, self._settle_in_background)
        self.reads = Reads(self.core, self.acceptor, self.links)
        self.scans = SinkScans(self.core, self.links)
        self.overlays = Overlays(self.core, self.links)
        self.digests = DigestIndex(self.core, self.links)
        self.learning = Learning(self.core, self.acceptor)
        self.relearning = Relearning(self.core, self.catch_up, self.learning)
        self.dumps = Dumps(self.core)
        self.cuts = Cuts()
        self.core.kept.before_trim = self.cuts.before_trim
        self.handover = Handover(self.core, self.acceptor, self.proposer, self.catch_up, self.maintenance)
        self.old_entries = OldEntries(self.core, self.links, self._settle_in_background)
        self.old_receipts = OldReceipts(self.core)
        self.purges = RowPurger(
            self.core, self.old_entries, self.old_receipts, self.maintenance, self.handover, self._settle_in_background
        )
        self.inspector = TimelineInspector(self.core, self.links)
        self.ages = AgeScans(self.core, self.links)
        self.watchers = Watchers(self.core)
        self.restores = Restores(self.core, self.catch_up, self.watchers.watched)
        super().__init__(self.core, past, learner=learner, close_step=self.proposer.close_step)
        self._now = 0.0
        self._has_waived_notices = False  # by a patient batch with messages, since it last asked for them
        self.core.on_chosen = self.core.skips_idle = self._on_chosen
        self.core.on_all_chosen = self._on_all_chosen
        self.core.timelines.on_quarantine = self._on_quarantine
        for key in self.core.quarantine.keys:
            self._on_quarantine(key, [])
        self._node_tasks: dict[str, Callable[[], bool]] = {
            "trimming the journal": self.core.journal.trim,
            "deleting what has moved to other groups": self.handover.delete_moved_rows,
            "moving staged rows": self.core.staging.run,
            "preparing the move of buckets": self.core.timelines.served.sort,
            "removing old log entries": lambda: self.old_entries.run(self._now),
            "forgetting old idempotency keys": self.old_receipts.run,
            "removing archived log entries": OldSegments(self.core).run,
            "removing changes that were kept for consumers": OldChanges(self.core).run,
            "purging": lambda: self.purges.run(self._now),
        }
        self.maintenance.recover()

    @property
    def owned_set(self) -> Set[int]:
        """The buckets that this replica serves."""
        return self.core.owned

    @property
    def owned(self) -> Sequence[int]:
        """The buckets that this replica serves, ascending."""
        if self._listed is not self.core.owned:
            self._listed, self._owned = self.core.owned, list(self.core.owned)
        return self._owned

    # ---- requests

    def enter(self, now: float) -> None:
        """Begin a request. Raises Unavailable unless this replica takes part in quorums."""
        self.require_voting()
        self._now = now

    def write(self, now: float, reply_id: int, message: Write, refused: Set[bytes] = frozenset()) -> None:
        """Start a write batch; its `Written` is sent to `reply_id` when every request has an outcome."""
        self.enter(now)
        self.intake.take(now, reply_id, message, refused)

    def settle(self, now: float, reply_id: int, message: Settle) -> None:
        """Settle entries for a reader; the `Settled` is sent to `reply_id`."""
        self.enter(now)
        entries = unpack_i64(message.entries)
        if len(entries) != len(message.timelines) or not entries:
            raise InvalidRequest(
                f"malformed Settle: {len(message.timelines)} timelines, {len(entries)} entries; pass one entry per "
                "timeline, and at least one"
            )
        if self.foreign(message.timelines):
            refusal = Settled(bytes((UNAVAILABLE,)) * len(entries), pack_i64([0] * len(entries)))
            self.core.outbox.reply(reply_id, refusal)
            return
        job = WaitingMessage(reply_id, bytearray(len(entries)), [0] * len(entries), len(entries), settle=True)
        for key in message.timelines:
            if not has_right_bucket(key, self.core.buckets):  # before any timeline is started
                raise InvalidRequest(f"invalid timeline key {key!r}: its bucket does not match its table and owner")
        deadline = now + min(message.timeout_ms, MAX_TIMEOUT_MS) / 1000
        self.core.counters.add("settles", len(entries))
        for index, (key, entry) in enumerate(zip(message.timelines, entries, strict=True)):
            try:
                self.proposer.settle(self.core.timelines.of(key), SettleWaiter(entry, deadline, job, index), now)
            except Exception as error:
                self.core.isolation.isolate(key, error)
                if not job.outcomes[index]:  # else it was queued, and has its answer
                    self.proposer.answers.finish(job, index, UNAVAILABLE, 0, 0)

    def counted(self, now: float, count: PendingCount, found: CountedPart | int) -> None:
        """Take the answer to one of `Output.reads`: the part, or the outcome of a read that has failed."""
        self._now = now
        try:
            self.shortening.counted(now, count, found)
        except Exception as error:
            self.core.isolation.isolate(count.timeline, error)

    def follow(self, now: float, reply_id: int, message: WatchChanges) -> None:
        """Register a watch; the `Followed` is sent to `reply_id` once there are changes."""
        self.enter(now)
        self.watchers.follow(now, reply_id, message)
        self.hurry_notices(now)

    def hurry_notices(self, now: float) -> None:
        """Have the group tell at once which entries are chosen, for work to which that matters (`paxos/notices.py`)."""
        self.proposer.notices.hurry(now)
        if self._has_waived_notices:
            self._has_waived_notices, self._hello = False, True

    def begin_restore(self, now: float, reply_id: int, message: BeginRestore, epoch: int, first: bool) -> None:
        """Take part in a restore; the `Pong` is sent to `reply_id` once that is durable. See `Restores.begin`."""
        self.enter(now)
        self.core.outbox.reply(reply_id, Pong(), self.restores.begin(message.restore, epoch, first=first))

    def restore(self, now: float, reply_id: int, message: Restore) -> None:
        """Store the states of a backup; the `Pong` is sent to `reply_id` once they are durable, or buffered."""
        self.enter(now)
        self.core.outbox.reply(reply_id, Pong(), self.restores.take(message))

    def answer(self, reply_id: int, answer: Message, after: int) -> None:
        """Send a response to `reply_id` once batch `after` is durable. Raises Unavailable if the outbox is full."""
        if after > self.core.durable and not self.core.outbox.has_room(_answer_bytes(answer), after):
            raise overloaded(f"storage replica {self.core.replica} is overloaded: too many responses wait for the disk")
        self.core.outbox.reply(reply_id, answer, after)

    def accepted_list(self, message: AskAccepted) -> tuple[Message, int]:
        """Return what this replica has accepted, for a learner whose boot it has recorded."""
        learner = replica_of(message.boot_id)
        if self.core.boot_ids.get(learner) != message.boot_id or self._boot_batch > self.core.durable:
            self._hello = True
            raise Unavailable(
                f"incarnation {message.boot_id} of replica {learner} is not recorded on disk yet", retry_after_s=HELLO_S
            )
        answer, after = self.learning.accepted_list(message, self.owned_set)
        answer.placed = self.handover.version
        return answer, max(after, self.handover.placement_batch)

    def boot_ids(self) -> BootIds:
        """Return this replica's boot and the boots of its peers. Works in any state; includes only what is durable."""
        if self._has_unflushed_records:
            return BootIds(self.core.boot_id, False, [])
        return BootIds(
            self.core.boot_id, self.state == VOTING, list(self.core.boot_ids.values()), self.handover.rebalancing
        )

    def begin_voting(self) -> None:
        """Start taking part in quorums, after everything was copied, verified and made durable."""
        assert self.state == LEARNING, "only a learner can begin to vote this way"
        assert not self.proposer.waits_for_disk, "a learner must not propose"
        self.state, self.reason = VOTING, ""
        self.core.isolation.is_on = self._isolates_errors
        self.core.expiry.is_paused = False

    def foreign(self, timelines: list[bytes]) -> Set[int]:
        """Return the indices of timelines that this replica does not serve."""
        owned = self.core.owned
        return {index for index, key in enumerate(timelines) if int.from_bytes(key[:4], "big") not in owned}

    def require_owned(self, timelines: list[bytes]) -> None:
        """Check that all timelines belong to this group. Raises Unavailable otherwise."""
        for key in timelines:
            if (bucket := int.from_bytes(key[:4], "big")) not in self.owned_set:
                raise Unavailable(f"bucket {bucket} belongs to another group: the caller's topology is stale")

    # ---- peers

    def peer(self, now: float, sender: int, peer_batch: PeerBatch) -> None:
        """Process a batch from a peer. The peer's boot is recorded durably before anything is answered."""
        self._now = now
        if self._usual.get(sender) == (peer_batch.boot_id, peer_batch.incarnation_seen, peer_batch.boot_seen):
            self._heard_at[sender] = now
        elif not self._take_boot_ids(now, sender, peer_batch):
            return
        if self.state not in (VOTING, LEARNING) or peer_batch.placed < self.handover.since:
            return
        self.proposer.notices.note_peer(sender, peer_batch.is_patient, now)
        if len(peer_batch.messages) > _FEW_MESSAGES:
            self.core.timelines.load([one.timeline for one in peer_batch.messages if isinstance(one, SingleMessage)])
        for message in peer_batch.messages:
            if self.state == LEARNING and not isinstance(message, _FOR_LEARNERS):
                continue
            try:
                if not is_sound(message):
                    raise InvalidRequest("its columns differ in length")
                if isinstance(message, _OF_ACCEPT_BATCHES):
                    self._peer_accept_batch(now, sender, peer_batch.boot_id, message)
                elif int.from_bytes(message.timeline[:4], "big") in self.core.owned:
                    self._peer_message(now, sender, peer_batch.boot_id, message)
            except InvalidRequest:
                if self.core.is_half_written:
                    raise
                self.core.counters.add("malformed_peer_messages")
            except Exception as error:
                if isinstance(message, _OF_ACCEPT_BATCHES):
                    raise  # in work on columns, which can't be attributed to one timeline
                self.core.isolation.isolate(message.timeline, error)

    def settle_doubts(self, now: float) -> None:
        """Settle the system timelines that made the last answers uncertain."""
        for system in self.reads.doubts(now):
            self._settle_in_background(system, now)

    def _settle_in_background(self, timeline: Timeline, now: float) -> None:
        """Settle for maintenance. Not while learning: this replica's promise would predate what it copies later."""
        if self.state == VOTING:
            try:
                self.proposer.settle_in_background(timeline, now)
            except Exception as error:
                self.core.isolation.isolate(timeline.key, error)

    def _peer_accept_batch(
        self, now: float, sender: int, boot_id: BootId, message: Accepts | AcceptedAll | ChosenAll | Unheard
    ) -> None:
        match message:
            case Accepts():
                self.accept_receiver.on_accepts(sender, message, now)
            case AcceptedAll():
                self.proposer.on_accepted_all(sender, boot_id, message, now)
            case ChosenAll():
                self.accept_receiver.on_chosen_all(sender, message, now)
            case Unheard():
                self.proposer.accept_sender.on_unheard(sender, message)

    def _peer_message(self, now: float, sender: int, boot_id: BootId, message: SingleMessage) -> None:
        timelines = self.core.timelines
        is_copy = timelines.relearned and isinstance(message, _FOR_LEARNERS)
        timeline = timelines.to_catch_up(message.timeline) if is_copy else timelines.of(message.timeline)
        match message:
            case Accept():
                self.acceptor.on_accept(timeline, sender, message, now)
            case Accepted():
                self.proposer.on_accepted(timeline, sender, boot_id, message, now)
            case Chosen():
                self.acceptor.on_chosen(timeline, sender, message, now)
            case Prepare():
                self.acceptor.on_prepare(timeline, sender, message, now)
            case Promise():
                self.proposer.on_promise(timeline, sender, boot_id, message, now)
            case Nack():
                self.proposer.on_nack(timeline, message, now)
            case Fetch():
                self.catch_up.on_fetch(timeline, sender, message)
            case Entries():
                self.catch_up.on_entries(timeline, sender, message, now)
            case State():
                self.catch_up.on_state(timeline, sender, message, now)

    def note_behind(self, now: float, peer: int, timeline: bytes, chosen: int) -> bool:
        """Fetch missing entries after a comparison showed that `peer` has `chosen` entries. True if any are missing."""
        found = self.core.timelines.of(timeline)
        if found.chosen >= chosen:
            return False
        self.acceptor.fetch(found, peer, now)
        return True

    # ---- time and durability

    def tick(self, now: float) -> None:
        """Process due deadlines, resends and delayed notifications."""
        self._now = now
        if self.state == JOINING:
            self._wait_to_join(now)
        for timeline in self.core.timers.due(now):
            self.proposer.wake(timeline, now)
        self.proposer.notices.send(now)
        if now >= (meta_rows := self.core.meta_rows).due:
            meta_rows.save_or_delay(now)
        elif meta_rows.due == math.inf and meta_rows.unsaved:
            meta_rows.due = now + self.core.settings.meta_delay_s
        if self.core.peers and now >= self._hello_at:
            self._greet(now)
        if self.watchers.due < math.inf:
            self.watchers.tick(now, is_alone=self._is_alone(now))

    def next_due(self) -> float:
        """Return when `tick` next has something to do (monotonic seconds)."""
        core, hello_at = self.core, self._hello_at if self.core.peers else math.inf
        return min(hello_at, core.timers.next_due(), self.proposer.notices.due, core.meta_rows.due, self.watchers.due)

    def durable(self, now: float, batch: int) -> None:
        """Record that all engine batches up to `batch` are on disk."""
        self._now = now
        self.core.durable = max(self.core.durable, batch)
        self.core.versions.durable(batch)
        self.proposer.durable(now)

    def run_maintenance(self, now: float) -> bool:
        """Run a slice of background work; True if there is more."""
        self._now = now
        if self.state not in (VOTING, LEARNING):
            return False
        self.catch_up.incoming.check(now)
        core, more = self.core, False
        for name, run in self._node_tasks.items():
            try:
                more |= name not in core.quarantine.maintenance and run()
            except Exception as error:
                if core.isolation.is_on and not is_node_failure(error):
                    core.quarantine.add_task(name, error)
                if not core.isolation.can_isolate(error):
                    raise
        return self.maintenance.run(now) or more

    def begin_purge(self, *, keeps_popped: bool = False, drops_changes_us: int = 0) -> int:
        """Have `run_maintenance` delete all values that are hidden by now, whatever their age. Return a ticket.

        `keeps_popped`: except for the young items in receipts. Changes that wait for consumer groups stay, except for
        those written before `drops_changes_us`.
        """
        return self.purges.begin(keeps_popped=keeps_popped, drops_changes_us=drops_changes_us)

    def has_purged(self, ticket: int) -> bool:
        """Return whether the deletions for a ticket of this boot were handed to the engine."""
        return ticket <= self.purges.done

    # ---- output

    def has_pending_work(self, now: float) -> bool:
        """Return whether the step has to end soon, because something is to be sent, was proposed, or is due.

        Otherwise everything that the step has done can wait for the end of a later one.
        """
        outbox = self.core.outbox
        if outbox.messages or outbox.replies or self._hello or self.proposer.has_pending_work:
            return True
        return self.watchers.has_pending_work or bool(self.shortening.reads) or self.next_due() <= now

    @property
    def waits_for_disk(self) -> bool:
        """Whether the outbox, a vote of this replica, `boot_ids`, the journal or an eviction waits for a flush."""
        durable = self.core.durable
        if self.proposer.waits_for_disk or self._has_unflushed_records or self.core.journal.compared_batch > durable:
            return True
        if self.core.timelines.eviction_batch > durable:
            return True
        for after, _, _ in self.core.outbox.messages:
            if after > durable:
                return True
        return bool(self.core.outbox.replies) and any(after > durable for after, _, _ in self.core.outbox.replies)

    @property
    def _has_unflushed_records(self) -> bool:
        """Whether a peer's boot or the placement is not durable. No peer can rejoin until both are."""
        return self._boot_batch > self.core.durable or self.handover.placement_batch > self.core.durable

    def answers(self) -> list[tuple[int, Message]]:
        """Remove and return the responses that wait for no fsync; they need not wait for the step's end either."""
        core, replies = self.core, self.core.outbox.replies
        if not replies:
            return []
        core.versions.flush()  # before anything is sent
        durable = core.durable
        ready = [(reply_id, message) for after, reply_id, message in replies if after <= durable]
        if ready:
            replies[:] = [(after, reply_id, message) for after, reply_id, message in replies if after > durable]
        return ready

    def take(self, now: float) -> Output:
        """Remove and return what may be sent at this time."""
        core = self.core
        core.versions.flush()  # before anything is sent, and while what has changed is in memory
        core.timelines.shrink()
        for timeline in core.timers.due(now):
            self.proposer.wake(timeline, now)
        if self.watchers.has_pending_work:
            self.watchers.notify(now)
        output = Output(self.answers() if core.outbox.replies else [])
        if self.shortening.reads:
            output.reads, self.shortening.reads = self.shortening.reads, []
        core.outbox.forget_sent()
        self.proposer.close_step(now)
        if not (core.outbox.messages or self._hello):
            return output
        if self._boot_batch > core.durable:
            return output  # a peer's boot must be on disk before we send it anything
        leaving: dict[int, list[PeerMessage]] = {peer: [] for peer in core.peers} if self._hello else {}
        self._hello = False
        if core.outbox.messages:
            staying = []
            for after, peer, message in core.outbox.messages:
                if after <= core.durable:
                    leaving.setdefault(peer, []).append(message)
                else:
                    staying.append((after, peer, message))
            core.outbox.messages = staying
        notices = self.proposer.notices
        is_waited_for = bool(self.watchers.watched) or core.journal.on_row is not None or now < notices.hurried_until
        is_patient = not is_waited_for and PATIENT_NOTICES.is_open(core.cluster_version)
        for peer, messages in leaving.items():
            if messages:
                self._has_waived_notices |= is_patient
                if notices.due < math.inf:
                    # First in the batch, so that a Prepare for the next entry behind it finds its receiver up to date.
                    messages[:0] = notices.take(peer)
            for part in parts_of(messages, core.settings.message_bytes):
                batch = self._peer_batch(peer, part, self.handover.version)
                batch.is_patient = is_patient
                output.peers.append((peer, batch))
        return output

    def _on_quarantine(self, key: bytes, timelines: list[Timeline]) -> None:
        for timeline in timelines:
            self.proposer.leave(timeline, QUARANTINED)
            self.catch_up.abandon(timeline)
        if is_system(key):
            self.core.summaries.stale.pop(bucket_of(key), None)  # nothing may try to read its links
        for watched in filter(self.core.quarantine.covers, self.watchers.watched) if is_system(key) else [key]:
            self.watchers.note(watched)

    def _on_all_chosen(self, timelines: list[Timeline], records: list[Record]) -> list[int]:
        if self.watchers.watched:
            self.watchers.note_all(timelines)
        settings, proposer, isolate = self.core.settings, self.proposer, self.core.isolation.isolate
        return loops.finish_all(timelines, records, settings, proposer.answers.drop, proposer.end, isolate)

    def _on_chosen(self, timeline: Timeline, entry: int, request_ids: list[bytes]) -> None:
        if self.watchers.watched:
            self.watchers.note(timeline.key)
        if timeline.proposal is not None or timeline.waiting or timeline.settles or timeline.incoming is not None:
            self.proposer.on_chosen(timeline, entry, request_ids, self._now)
        if is_system(timeline.key):
            self.catch_up.on_system_chosen(timeline, self._now)
        is_due = self.maintenance.tail_is_long(timeline) and not self.catch_up.keeps_tail(timeline)
        if is_due and timeline.key not in self.core.timelines.relearned:
            self.maintenance.trim(timeline)


def _answer_bytes(answer: Message) -> int:
    if isinstance(answer, Checked | Excerpts | Scanned):
        return 64 + sum(map(len, answer.values)) + sum(map(len, answer.keys)) + 100 * len(answer.keys)
    if isinstance(answer, Dumped):
        return 64 + sum(state.nbytes() + 100 * len(state.rows) for state in answer.states)
    if isinstance(answer, Overlay):
        links = sum(sum(map(len, part.links)) for part in answer.parts)
        return 64 + links + sum(sum(map(len, part.keys)) + 100 * len(part.keys) for part in answer.parts)
    return 64
