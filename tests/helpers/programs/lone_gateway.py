"""A gateway in a process of its own, for `NodeProcesses`. Arguments: their folder, their configuration as JSON.

It prints its port and eight tokens, and ends with its input.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from timetier.benchmarks.harness.nodes import open_store
from timetier.cluster.api.http.gateway import limits, quotas
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.server import Gateway
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.model.config.model import Config


async def serve(folder: Path, config: Config) -> None:
    async with open_store(folder, config) as store:
        gateway = Gateway(store, config.gateway)
        tokens = [await create_token(store, Rights(name=f"t{at}", tables=("*",), verbs=VERBS)) for at in range(8)]
        print(await gateway.start(), *tokens, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await gateway.drain(0.0)


if __name__ == "__main__":
    limits.STALL_TICKS = quotas.STARVATION_TICKS = 0  # tests need not wait long for stalled clients to give way
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(serve(Path(sys.argv[1]), Config.of_running_cluster(sys.argv[2])))
