"""Subtasks in the job's own process: a few at a time, within one rate limit, and none outlasts an error or Ctrl-C."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from support import virtual_time
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.scripting.subtasks import SUBTASKS_AT_ONCE, ProgressSum, Runner, Subtask, TaskContext


def test_a_few_run_at_a_time_and_divide_the_rate() -> None:
    running: list[TaskContext] = []
    sums: list[tuple[int, int]] = []

    async def work(number: int, context: TaskContext) -> tuple[int, int, float]:
        running.append(context)
        await asyncio.sleep(1 + number / 100)
        assert sum(one.rate_fraction() for one in running) == pytest.approx(1)
        context.progress((1, number))
        context.progress((2, number))
        at_once = len(running)
        running.remove(context)
        return number, at_once, context.delay_s

    progress = ProgressSum(lambda *now: sums.append(now))
    subtasks = [Subtask("", partial(work, number), on_progress=progress.of_subtask()) for number in range(10)]
    numbers, at_once, delays_s = zip(*virtual_time.run(Runner().results(subtasks)), strict=True)
    assert numbers == tuple(range(10)) and max(at_once) == SUBTASKS_AT_ONCE
    assert [round(delay_s) for delay_s in delays_s] == [0, 0, 0, 0, 1, 1, 1, 1, 2, 2]
    assert sums[-1] == (20, 45) and sums == sorted(sums)


def test_only_a_group_that_is_down_lets_the_others_go_on() -> None:
    ended: list[str] = []

    async def fail(error: Exception, _: TaskContext) -> str:
        raise error

    async def work(_: TaskContext) -> str:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            ended.append("cancelled")
            raise
        return "done"

    async def main() -> None:
        down, runner = Unavailable("down"), Runner()
        assert await runner.outcomes([Subtask("", partial(fail, down)), Subtask("", work)]) == [down, "done"]
        with pytest.raises(Unavailable):
            await runner.results([Subtask("", work), Subtask("", partial(fail, down))])
        with pytest.raises(Corrupt):
            await runner.outcomes([Subtask("", work), Subtask("", partial(fail, Corrupt("damaged")))])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(runner.results([Subtask("", work)] * 2), 1)
        assert ended == ["cancelled"] * 4

    virtual_time.run(main())
