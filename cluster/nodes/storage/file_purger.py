"""Erases deleted, replaced and expired values from all files of a storage node: on request, and within `erase_within`.

A round erases all that was acknowledged before it began:

1. Enough peers for a majority settle their open entries, and the replica catches up with them. An acknowledged deletion
   was accepted by a majority, but maybe not by this replica; and after a crash no replica may know that it is chosen.
2. The replica settles its own open entries, and deletes all hidden rows, whatever their age.
3. A sweep (`compactions.py`) rewrites the files that had them.

Only a round that was asked for erases the young items that are kept for the retries of a `pop`. The same holds for
the changes that wait for consumer groups, as far as it was asked to. A round has erased what was deleted before the
oldest that stays. No round touches the damaged files that are kept (`set_aside.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable

from ...base.status.storage import SpaceStatus
from ...base.support.backoff import Backoff
from ...base.support.majority import majority_of
from ...base.support.task_runner import TaskRunner
from ...errors import InvalidRequest, TimeTierError, Unavailable
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts
from ...model.messages import CLOCK_TOLERANCE_US, AskCompactionPermit, Message, Purge, Purged, PurgeRows
from ..replica.paxos.member import VOTING
from ..replica.replica import Replica
from .catch_up import catch_up
from .compactions import Compactions
from .context import NodeContext
from .disk_space import DiskSpace
from .life_cycle import LifeCycle
from .set_aside import kept_files, remove_waiting_files
from .steps import Steps

ROUNDS = 8  # within `erase_within`: most of that time is left for retries, and for the cold tier
CALL_S = 2.0
POLL_S, LONGEST_POLL_S = 0.05, 0.5
MAX_TICKETS = 64  # beyond that, the least recently polled one is dropped
MAX_TICKET_BYTES = 64
RETRY_S = 0.5
LONGEST_RETRY_S = 5.0
GRACE_S = 600.0  # for the first round of a node that has been down for longer than `erase_within`
LEAST_WITHIN_S = 86_400.0  # a round may rewrite the whole database: it hangs after `erase_within`, but not before this


class FilePurger:
    """Erases deleted values from the files of one node, and frees their space."""

    def __init__(
        self,
        node: NodeContext,
        life_cycle: LifeCycle,
        steps: Steps,
        disk: DiskSpace,
        wall_us: Callable[[], int],
        erase_within_s: float,
        drop_checkpoint: Callable[[], Awaitable[None]] | None,
    ) -> None:
        self._node = node
        self._life_cycle = life_cycle
        self._steps = steps
        self._disk = disk
        self._wall_us = wall_us
        self._within_s = erase_within_s
        self._every_s = erase_within_s / ROUNDS
        # Even while the rounds are blocked, as by a rebalancing, sweeps remove what the replica has deleted.
        self._compactions: Compactions = Compactions(
            node, life_cycle, disk, wall_us, 2 * self._every_s, lambda: self._files.is_asked_for, drop_checkpoint
        )
        self._files: TicketedRounds = TicketedRounds(self._purge)
        self._rows: TicketedRounds = TicketedRounds(lambda: self._purge_rows(self._rows))  # for peers
        self._attempts = 0
        self._shortages = math.inf  # of the compactions, when the round asked for its sweep
        self._due = 0.0
        # When erasure becomes overdue. On the monotonic clock, so that a jump of the wall clock is no delay.
        self._deadline = math.inf
        self._grace_ends = math.inf

    def start(self) -> None:
        """Begin the background work, once the first boot has begun or failed."""
        space = self._compactions.space
        swept_us = space.ledger.swept_us if space is not None else 0
        age_s = abs(self._wall_us() - swept_us) / 1e6 if swept_us else 0.0
        now = self._node.now()
        erased_until_us = space.ledger.erased_until_us if space is not None else 0
        self._deadline = now + self._within_s - (_seconds(erased_until_us, self._wall_us()) if erased_until_us else 0)
        self._grace_ends = now + GRACE_S
        # Sweeps without a round count for `swept_us` too, and must not postpone the rounds beyond the deadline.
        self._due = min(now + self._every_s - age_s, self._deadline - self._within_s / 2)
        tasks, within_s = self._node.tasks, max(self._within_s, LEAST_WITHIN_S)
        self._compactions.start()
        self._rows.start(tasks, "erasure-for-peers", within_s)
        self._files.start(tasks, "erasure", within_s, lambda: max(POLL_S, self._due - self._node.now()))

    def answer(self, message: Purge | PurgeRows | AskCompactionPermit) -> Message:
        """Respond to a request, in any state of the node. Raises InvalidRequest, Unavailable."""
        if isinstance(message, AskCompactionPermit):
            return self._compactions.permits.answer(message)
        if isinstance(message, Purge):
            spared_us = int(message.spares_changes_s * 1e6) or -CLOCK_TOLERANCE_US  # a peer's clock may be ahead
            purged = self._files.ask(message.ticket, self._wall_us() - spared_us)
        else:
            purged = self._rows.ask(message.ticket)
        if not purged.done:
            purged.lacks_bytes = self._disk.lacks_bytes(to_compact=self._compactions.shortages > self._shortages)
        if isinstance(message, Purge) and purged.done:
            purged.kept_files = self._kept_files()
        elif self._life_cycle.replica is not None:
            purged.has_losses = bool(self._life_cycle.replica.core.quarantine.lost)
        return purged

    def _kept_files(self) -> list[str]:
        """Raises Unavailable."""
        try:
            return [str(path) for path in kept_files(self._node.identity.folder.absolute())]
        except OSError as error:
            raise Unavailable(f"can't list the damaged files in {self._node.identity.folder}: {error}") from None

    def waits_for_scans_of(self, began_at: float) -> bool:
        """Return whether a scan that began then has to end: it holds up a purge, or has held up the sweeps for long."""
        since, now = self._compactions.waits_for_scans_since, self._node.now()
        if not began_at <= since <= now:
            return False
        is_urgent = self._files.is_asked_for or now >= self._deadline - self._every_s
        is_sweeping = self._shortages != math.inf  # a round that waits for something else would gain nothing
        return (is_urgent and is_sweeping) or now >= since + self._every_s

    def adapt_to_free_space(self) -> None:
        """On a full disk, leave compactions to the jobs, which check that they fit. Before that, see that they will."""
        if (space := self._compactions.space) is not None:
            self._disk.data_bytes = space.table_bytes()
            space.fit_steps_into(self._disk.reserve_bytes if self._disk.is_scarce else None)
            space.set_automatic(not self._disk.full)

    def status(self) -> SpaceStatus:
        """Return the figures for the node's status."""
        space = self._compactions.space
        waiting, erased_until_us = (space.waiting_bytes(), space.ledger.erased_until_us) if space else (0, 0)
        waits_for = self._files.waits_for or self._compactions.waits_for
        now = self._node.now()
        overdue_s = round(max(0.0, now - self._deadline), 1) if now >= self._grace_ends else 0.0
        self._node.counters.set("erasure_overdue_s", overdue_s)
        status: SpaceStatus = {
            "waiting_bytes": waiting,
            "erased_until_us": erased_until_us,
            "waits_for": waits_for,
            "erasure_overdue_s": overdue_s,
        }
        with contextlib.suppress(Unavailable):  # a disk that fails has alarms of its own
            if kept := self._kept_files():
                status["kept_files"] = kept
        return status

    # ------------------------------------------------------------ a round

    async def _purge(self) -> None:
        began, began_us = self._node.now(), self._wall_us()
        replica = self._replica()
        for peer in await drive(self._ask_peers(replica), self._node.transport):
            name = self._node.peers()[peer]
            self._files.waits_for = f"its catching up with {name}"
            script = catch_up(self._steps.of(replica), self._node.now, peer, name, must_complete=True)
            await drive(script, self._node.transport)
        await self._purge_rows(self._files)
        self._steps.require_boot(replica)
        await self._life_cycle.remove_old_engines()
        if self._life_cycle.keeps_old_engines:
            raise Unavailable("the removal of its database from before a loss of data, which fails: see its log")
        self._remove_healed_files(replica)
        until_us = min(began_us, replica.purges.oldest_kept_us or began_us)
        await self._sweep(replica, until_us)
        self._node.counters.add("purges")
        self._due = began + self._every_s
        self._deadline = began + self._within_s - _seconds(until_us, began_us)

    def _remove_healed_files(self, replica: Replica) -> None:
        """Remove what an earlier incarnation had set aside: the rejoin has healed it, and began no further boot."""
        self._steps.require_boot(replica)
        if self._compactions.space is not None:
            with self._node.identity.entered() as folder:
                remove_waiting_files(folder)

    def _replica(self) -> Replica:
        """Return the replica. Raises Unavailable while it can't purge, with what it waits for."""
        replica = self._life_cycle.replica
        if self._life_cycle.rejoining is not None:
            raise Unavailable("the end of its rejoin")
        if replica is None or not self._life_cycle.votes_allowed or replica.state != VOTING:
            raise Unavailable(f"its start ({self._life_cycle.failed if replica is None else 'it is joining'})")
        rebalancing, quarantine = replica.handover.rebalancing, replica.core.quarantine
        # Until then, two groups have rows of a bucket, and only one of them learns of deletions.
        if rebalancing is not None and (not rebalancing.done or replica.handover.missing):
            raise Unavailable("the end of the change of the number of storage groups (`timetier scale status`)")
        if quarantine.lost:
            raise Unavailable("the timelines that it has lost in a damaged block (`timetier status`)")
        if len(quarantine):
            raise Unavailable(f"the end of a quarantine: {quarantine.alarms()[0]}")
        return replica

    def _ask_peers(self, replica: Replica) -> Script[list[int]]:
        """Have enough peers for a majority purge their rows. Return these peers. Raises Unavailable."""
        self._attempts += 1
        peers, request = self._node.peers(), PurgeRows(f"{replica.core.boot_id} {self._attempts}".encode())
        needed, pause_s = majority_of(len(peers) + 1) - 1, POLL_S
        while needed:
            answers, _ = yield from Query(request, Purged, Timeouts(CALL_S)).ask_all(peers.values())
            purged = {peer: answers[node] for peer, node in peers.items() if node in answers}
            if len(purged) < needed:
                raise Unavailable(f"a response of one of its peers ({', '.join(peers.values())})")
            if len(done := [peer for peer, one in purged.items() if one.done]) >= needed:
                return done[:needed]
            self._files.waits_for = ", or ".join(
                f"{peers[peer]}, which waits for {one.waits_for}" for peer, one in purged.items() if not one.done
            )
            yield Sleep(pause_s)
            pause_s = min(1.5 * pause_s, LONGEST_POLL_S)
        return []

    async def _purge_rows(self, rounds: TicketedRounds) -> None:
        """Have the replica settle its open entries and delete its hidden rows. `rounds`: gets the progress."""
        replica = self._replica()
        step = self._steps.of(replica)
        keeps_popped = not (rounds is self._files and rounds.is_asked_for)
        ticket = step(lambda r: r.begin_purge(keeps_popped=keeps_popped, drops_changes_us=rounds.drops_changes_us))
        while not step(lambda r: r.has_purged(ticket)):
            space = self._compactions.space
            rounds.waits_for = "free space on its disk" if self._disk.stops_maintenance else "the deletion of rows"
            rounds.waits_for += f" ({space.deletions:,} deleted since its start)" if space else ""
            await asyncio.sleep(POLL_S)
            self._replica()

    async def _sweep(self, replica: Replica, began_us: int) -> None:
        step, engine = self._steps.of(replica), self._life_cycle.engine
        step(lambda r: r.core.engine.commit())
        if engine is None or self._compactions.space is None:
            return
        # Durable first: a sweep resumes after a crash, and then reports these deletions as erased.
        await self._node.flusher.after(engine.sync)
        self._steps.require_boot(replica)
        is_done = self._compactions.ask_for_sweep(began_us)
        self._shortages = self._compactions.shortages
        try:
            while not step(lambda _: is_done()):
                self._files.waits_for = self._compactions.waits_for or "the compaction of its database"
                await asyncio.sleep(POLL_S)
        finally:
            self._shortages = math.inf


def _seconds(from_us: int, to_us: int) -> float:
    """Return the time between two readings of the wall clock; 0 if it was set back."""
    return max(0, to_us - from_us) / 1e6


class TicketedRounds:
    """Runs work in rounds, on the request of callers that poll with a ticket.

    A ticket is done when a round that began after its first request has succeeded. `waits_for`: text for users on the
    current round, which `work` may set; "" between rounds.
    """

    def __init__(self, work: Callable[[], Awaitable[None]]) -> None:
        """`work`: does one round. After any error it is called again."""
        self.waits_for = ""
        self._work = work
        self._tickets: dict[bytes, tuple[int, int]] = {}  # the round that each needs, and its `drops_changes_us`
        self._begun = self._done = 0
        self._wanted = asyncio.Event()

    @property
    def is_asked_for(self) -> bool:
        """Whether a ticket is not done yet."""
        return any(needed > self._done for needed, _ in self._tickets.values())

    @property
    def drops_changes_us(self) -> int:
        """The time before which the tickets that are not done want no change to be kept for consumer groups."""
        return max((time_us for needed, time_us in self._tickets.values() if needed > self._done), default=0)

    def ask(self, ticket: bytes, drops_changes_us: int = 0) -> Purged:
        """Return whether a ticket is done. Raises InvalidRequest."""
        if not 1 <= len(ticket) <= MAX_TICKET_BYTES:
            raise InvalidRequest(f"the ticket has {len(ticket)} bytes: pass 1 to {MAX_TICKET_BYTES} random bytes")
        needed, _ = self._tickets[ticket] = self._tickets.pop(ticket, (self._begun + 1, drops_changes_us))
        if len(self._tickets) > MAX_TICKETS:
            del self._tickets[next(iter(self._tickets))]
        if needed > self._begun:
            self._wanted.set()
        return Purged(True) if needed <= self._done else Purged(False, self.waits_for or "the start of the work")

    def start(
        self, tasks: TaskRunner, name: str, within_s: float, due_in_s: Callable[[], float] = lambda: math.inf
    ) -> None:
        """Do a round whenever one is asked for, or after `due_in_s()` seconds without one. See `TaskRunner.repeat`."""

        async def attempt() -> float:
            await self._round()
            return due_in_s()

        backoff = Backoff(RETRY_S, LONGEST_RETRY_S)
        tasks.repeat(name, attempt, after_s=due_in_s(), wake=self._wanted, backoff=backoff, within_s=within_s)

    async def _round(self) -> None:
        self._wanted.clear()
        self._begun += 1
        try:
            await self._work()
        except Exception as error:
            self.waits_for = error.message if isinstance(error, TimeTierError) else repr(error)
            raise
        self._done, self.waits_for = self._begun, ""
