"""Waits for a run of the sink that the Router has started."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from ...api.connection.router_calls import RouterCalls
from ...base.status.job_states import ENDED
from ...base.status.sink_runs import RunState, SinkResult, SinkRun, StartedRun
from ...errors import Unavailable

_ROUTER_WAIT_S = 60.0  # maximum time without a response of the Router


async def follow_run(
    router: RouterCalls,
    started: StartedRun,
    advance: Callable[[int, int | None], None] = lambda _done, _total: None,
    *,
    poll_s: float = 0.25,
) -> SinkResult:
    """Return the report of a run with its `kind` and `id`, once it has ended. Raises Unavailable for the Router."""
    loop = asyncio.get_running_loop()
    answered_at = loop.time()
    while True:
        try:
            state: RunState = await router.call("sink_state", started["id"])
            runs: list[SinkRun] = await router.call("runs")
            answered_at = loop.time()
        except Unavailable:
            if loop.time() - answered_at > _ROUTER_WAIT_S:
                raise
            await asyncio.sleep(poll_s)
            continue
        report = next((run for run in reversed(runs) if run["run"] == started["id"]), None)
        if report:
            advance(int(report.get("done", 0)), report.get("total"))
        if state["state"] in ENDED:
            return cast(SinkResult, {**started, **(report or {}), "state": state["state"], "reason": state["reason"]})
        await asyncio.sleep(poll_s)
