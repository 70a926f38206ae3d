"""Shows the work of `ReadThreads` to the event loops of tests. Unlike an executor, it does not ask the loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from timetier.cluster.support.read_threads import Done, Job, ReadThreads

run_in_threads = ReadThreads.run


class LoopWithReads(asyncio.SelectorEventLoop):
    """While such a loop runs, `ReadThreads.run` calls its `run_reads`. Other loops are not affected."""

    def run_reads(self, threads: ReadThreads, jobs: Sequence[Job], done: Done) -> None:
        """Treat the jobs as this loop treats the work of an executor."""

        def report(results: asyncio.Future[list[BaseException | None]]) -> None:
            done(next((result for result in results.result() if isinstance(result, Exception)), None))

        futures = [self.run_in_executor(None, job) for job in jobs]
        asyncio.gather(*futures, return_exceptions=True).add_done_callback(report)


def _run(self: ReadThreads, jobs: Sequence[Job], done: Done) -> None:
    loop = asyncio.get_running_loop()
    if isinstance(loop, LoopWithReads):
        loop.run_reads(self, jobs, done)
    else:
        run_in_threads(self, jobs, done)


ReadThreads.run = _run  # type: ignore[method-assign]
