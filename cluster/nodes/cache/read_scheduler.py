"""Schedules the reads that no revalidated page answers, from their arrival until they are answered.

Changed pages get their deltas through the fast batcher; missing ones go through the fill batcher, which fetches pages.
Reads that need more than one round trip (a crashed replica, an open entry, cold blocks) continue as separate jobs, a
bounded number at a time.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection
from operator import attrgetter

from ...base.support.admission import overloaded
from ...base.support.shared_timer import SharedTimer
from ...errors import TimeTierError, Unavailable
from ...infra.scripting.drive import ScriptRun
from ...infra.transports.base import Reply
from .lookups import MAX_ANSWER_BYTES, answer_bytes
from .read_batchers import ReadBatcher, ReadLimits
from .reader.requests import Read, ReadJob, StepResult
from .reader.strong_reader import StrongReader
from .shared_block_reads import SharedBlockReads

_log = logging.getLogger(__name__)

_FILL_BATCHES = 4
_MAX_BATCHES = 16
_MAX_JOBS = 128

_timeline_of = attrgetter("timeline")


class ReadScheduler:
    """Batchers and jobs of one node. `open`: unanswered reads. `answer_bytes`: size of answers that wait to be sent."""

    def __init__(
        self,
        name: str,
        reader: StrongReader,
        transport: SharedBlockReads,
        timer: SharedTimer,
        limits: ReadLimits,
        max_queued_bytes: int,
        clock: Callable[[], float],
        update_gauges: Callable[[], None],
    ) -> None:
        """`max_queued_bytes`: limit of `answer_bytes`. `update_gauges`: called after each batch and job."""
        self.name = name
        self.counters = reader.counters
        self.open = 0
        self.answer_bytes = 0
        self._reader = reader
        self._transport = transport
        self._timer = timer
        self._limits = limits
        self._max_queued_bytes = max_queued_bytes
        self._clock = clock
        self._update_gauges = update_gauges
        self._serving = True
        self._tickets: set[Ticket] = set()
        self._fast = ReadBatcher(
            self._start_fast_batch,
            parallel=1,
            batch_reads=limits.batch_reads,
            max_batches=_MAX_BATCHES,
            stall_s=limits.stall_s,
            one_per_timeline=False,
        )
        self._fill = ReadBatcher(
            self._start_fill_batch,
            parallel=_FILL_BATCHES,
            batch_reads=limits.fetch_reads,
            max_batches=limits.max_fetches,
            stall_s=limits.stall_s,
            one_per_timeline=True,
        )
        self._jobs: deque[ReadJob] = deque()
        self._heavy_jobs: deque[ReadJob] = deque()
        self._job_tasks: dict[ScriptRun[StepResult], ReadJob] = {}  # jobs in progress
        self._heavy_tasks: dict[ScriptRun[StepResult], ReadJob] = {}
        self._batches: dict[ScriptRun[StepResult], ReadJob] = {}  # of the batchers
        self._starting = False  # `_start_jobs` is running

    def refuse(self) -> None:
        """Accept no more reads, and start no more jobs."""
        self._serving = False
        self._jobs.clear()
        self._heavy_jobs.clear()

    def stop(self) -> None:
        """Cancel all reads, after `refuse`; their callers get Unavailable."""
        self._fast.stop()
        self._fill.stop()
        for ticket in list(self._tickets):
            ticket.end()
        for running in (self._job_tasks, self._heavy_tasks, self._batches):
            for script, job in running.items():
                script.cancel()
                self._fail(job.reads, Unavailable(f"{self.name} is stopping"))
            running.clear()

    def probe(self) -> None:
        """Start the probes of suspected nodes that are due."""
        self._jobs.extend(self._reader.probes())
        self._start_jobs()

    def hold(self, nbytes: int) -> bool:
        """Add to `answer_bytes` what a read can do without, if that leaves half the limit. Return whether it does."""
        fits = 2 * (self.answer_bytes + nbytes) <= self._max_queued_bytes
        if fits:
            self.answer_bytes += nbytes
        return fits

    def release(self, nbytes: int) -> None:
        """End a `hold`."""
        self.answer_bytes -= nbytes

    def read_all(
        self,
        reads: Collection[Read],
        deadline: float,
        reply: Reply,
        then: Callable[[], None],
        wanted: Callable[[], bool],
    ) -> None:
        """Process the reads of a message until all are answered or the deadline has passed; then call `then`.

        `reply` gets errors instead. `wanted`: returns whether the caller still waits.
        """
        if reads:
            self.close_ticket(self.open_ticket((), deadline, reply, then, wanted), reads)
        else:
            then()

    def open_ticket(
        self,
        reads: Collection[Read],
        deadline: float,
        reply: Reply,
        then: Callable[[], None],
        wanted: Callable[[], bool],
    ) -> Ticket:
        """Begin `read_all` with the reads that are known so far. `then` is not called before `close_ticket`."""

        def on_end(ticket: Ticket) -> None:
            self._tickets.discard(ticket)
            if ticket.left:
                self.counters.add("timeouts", ticket.left)
            try:
                if ticket.is_refused:
                    reply(Unavailable(f"{self.name} is stopping"))
                else:
                    then()
            except Exception as error:
                reply(error)
            self.answer_bytes -= ticket.nbytes

        ticket = Ticket(on_end, deadline - self._clock(), wanted)
        self._tickets.add(ticket)
        self._add(ticket, reads)
        return ticket

    def close_ticket(self, ticket: Ticket, reads: Collection[Read]) -> None:
        """Add the last reads of a message."""
        self._add(ticket, reads)
        ticket.close()

    def _add(self, ticket: Ticket, reads: Collection[Read]) -> None:
        if not reads or ticket.is_over:
            return
        if not self._serving:
            ticket.is_refused = True
            return
        self.open += len(reads)
        ticket.add(reads)
        is_resident = self._reader.is_resident
        fast: list[Read] = []
        fill: list[Read] = []
        for read in reads:
            (fast if is_resident(read) else fill).append(read)
        if fast:
            self._fast.put(fast)
        if fill:
            fill.sort(key=_timeline_of)  # reads of one timeline then share a fetch, and those of a bucket its blocks
            self._fill.put(fill)

    # ------------------------------------------------------------ batches and jobs

    def _start_fast_batch(self, reads: list[Read], then: Callable[[], None]) -> None:
        self._run(ReadJob(self._reader.batch(reads), reads), self._batches, then, counted=False)

    def _start_fill_batch(self, reads: list[Read], then: Callable[[], None]) -> None:
        wanted = [read for read in reads if self._is_wanted(read)]
        if wanted:
            self._run(ReadJob(self._reader.batch(wanted), wanted), self._batches, then, counted=True)
        else:
            then()

    def _is_wanted(self, read: Read) -> bool:
        """Return whether a caller still waits for a read; if not, fail it.

        In a long queue its deadline may have passed, and fetching data that nobody needs would delay the next ones.
        """
        if read.wanted():
            return True
        self.counters.add("abandoned")
        self._fail([read], Unavailable("the deadline of the read has passed"))
        return False

    def _run(
        self, job: ReadJob, running: dict[ScriptRun[StepResult], ReadJob], then: Callable[[], None], *, counted: bool
    ) -> None:
        """Run a script until each of its reads has an answer or continues in a job; then call `then`.

        `running` has it meanwhile. `counted`: answers take their own memory, in addition to the cached pages.
        """

        def done(script: ScriptRun[StepResult]) -> None:
            del running[script]
            try:
                self._apply_step(script.result(), counted=counted)
            except Exception as error:
                self._on_script_error(job.reads, error)
            then()

        script = ScriptRun(job.script, self._transport, done, None, self._timer)
        running[script] = job
        script.start()

    def _on_script_error(self, reads: list[Read], error: Exception) -> None:
        """Fail the reads of a script that has raised an error."""
        if not isinstance(error, TimeTierError):
            _log.error("%s: a read failed with an unexpected error", self.name, exc_info=error)
            error = Unavailable(f"internal error: {error!r}")
        self._fail(reads, error)

    def _apply_step(self, step: StepResult, *, counted: bool) -> None:
        """Pass on the answers of a script, and start the scripts that continue it."""
        for read in step.done:
            if counted:
                self._count_answer(read)
            self._done(read)
        for job in step.then:
            (self._heavy_jobs if job.heavy else self._jobs).append(job)
        self._start_jobs()
        self._update_gauges()

    def _fail(self, reads: list[Read], error: TimeTierError) -> None:
        for read in reads:
            if read.answer is None:
                read.answer = error
            self._done(read)

    def _count_answer(self, read: Read) -> None:
        """Count an answer's memory until its message is answered, or reject the answer if it exceeds a limit."""
        ticket, size = read.ticket, answer_bytes(read)
        if not isinstance(ticket, Ticket) or ticket.is_over or not size:
            return
        if ticket.nbytes + size > MAX_ANSWER_BYTES or self.answer_bytes + size > self._max_queued_bytes:
            self.counters.add("refused")
            read.answer = overloaded(
                f"{self.name} is overloaded: it holds {self.answer_bytes} bytes of unsent responses"
            )
            return
        ticket.nbytes += size
        self.answer_bytes += size

    def _done(self, read: Read) -> None:
        ticket = read.ticket
        if isinstance(ticket, Ticket):
            read.ticket = None
            self.open -= 1
            ticket.one_done()

    def _start_jobs(self) -> None:
        """Start queued jobs as far as the limits allow. They need no tasks: see `drive.ScriptRun`."""
        if self._starting:
            return  # a job ended at once: the loop below continues with the next one
        self._starting = True
        try:
            while self._serving:
                if self._jobs and len(self._job_tasks) < _MAX_JOBS:
                    self._start_job(self._jobs.popleft(), self._job_tasks)
                elif self._heavy_jobs and len(self._heavy_tasks) < self._limits.max_heavy_jobs:
                    self._start_job(self._heavy_jobs.popleft(), self._heavy_tasks)
                else:
                    return
        finally:
            self._starting = False

    def _start_job(self, job: ReadJob, running: dict[ScriptRun[StepResult], ReadJob]) -> None:
        if job.reads and not any(read.wanted() for read in job.reads):
            self.counters.add("abandoned", len(job.reads))
            job.script.close()
            self._fail(job.reads, Unavailable("no caller waits for this read any more"))
        else:
            self._run(job, running, self._start_jobs, counted=True)


class Ticket:
    """The outstanding reads of one message: `left` is their number.

    `nbytes`: size of the answers held so far. `then` is called once, and not before `close`: when all reads are done,
    at the time-out, or when the node stops. `is_refused`: the node was stopping when reads were added.
    """

    __slots__ = ("_is_open", "_wanted", "is_over", "is_refused", "left", "nbytes", "then", "timer")

    def __init__(self, then: Callable[[Ticket], None], timeout_s: float, wanted: Callable[[], bool]) -> None:
        self.left = self.nbytes = 0
        self.is_over = self.is_refused = False
        self.then = then
        self.timer = asyncio.get_running_loop().call_later(timeout_s, self.end)
        self._is_open = True
        self._wanted = wanted

    def add(self, reads: Collection[Read]) -> None:
        self.left += len(reads)
        is_wanted = self.is_wanted
        for read in reads:
            read.ticket, read.wanted = self, is_wanted

    def close(self) -> None:
        """Record that no more reads are added."""
        self._is_open = False
        if self.is_over or not self.left:
            self.end()

    def is_wanted(self) -> bool:
        """Return whether the caller still waits for the answers."""
        return not self.is_over and self._wanted()

    def one_done(self) -> None:
        self.left -= 1
        if not self.left and not self._is_open:
            self.end()

    def end(self) -> None:
        """Respond to the message with the answers so far, once it is closed; later ones are ignored."""
        self.is_over = True
        self.timer.cancel()
        if not self._is_open:
            then, self.then = self.then, _nothing  # breaks the reference cycle of reads and ticket
            then(self)


def _nothing(_: Ticket) -> None:
    """Replaces `then` after the end of a ticket."""
