"""One system with its callers, of which this process is the first.

    python -m benchmarks.ordinary.side KIND FOLDER ROUNDS

Each line of standard input names a workload and a round, as JSON, and is answered by a line with the figures.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random

from ..harness.processes import cpu_seconds
from .clients import STARTS, Client
from .workloads import CHAT, WORKLOADS, Request, fill

_CHAT_CALLERS = 8
_SETTLE_S = 0.005  # for the last notices to other replicas


def _run_round(client: Client, workload: str, round_number: int, caller: int) -> list[float]:
    """Return the seconds of each request. Callers begin at different places, so that they don't write in step."""
    run, requests, _ = WORKLOADS[workload]
    random, seconds = Random(f"{round_number} {caller}"), []
    for number in range(caller, caller + requests):
        began = time.perf_counter()
        run(Request(client, random, round_number, number))
        seconds.append(time.perf_counter() - began)
    return seconds


def _chat_caller(connect: Callable[[], Client], pipe: Connection, caller: int) -> None:
    """Run the rounds that come through the pipe, until None does. It connects only after the first caller has."""
    with contextlib.ExitStack() as stack:
        client = None
        while (round_number := pipe.recv()) is not None:
            client = client or stack.enter_context(contextlib.closing(connect()))
            pipe.send(_run_round(client, CHAT, round_number, caller))


def _fork_callers(connect: Callable[[], Client], stack: contextlib.ExitStack) -> dict[int, Connection]:
    """Start the other callers of the chat, and return their pipes by pid."""
    forks, pipes = multiprocessing.get_context("fork"), {}
    for caller in range(1, _CHAT_CALLERS):
        ours, theirs = forks.Pipe()
        process = forks.Process(target=_chat_caller, args=(connect, theirs, caller))
        process.start()
        theirs.close()
        stack.callback(process.join)
        stack.callback(ours.send, None)
        assert process.pid is not None
        pipes[process.pid] = ours
    return pipes


def main(kind: str, folder: Path, rounds: int) -> None:
    with contextlib.ExitStack() as stack:
        system = STARTS[kind](folder, stack)
        callers = stack.enter_context(contextlib.ExitStack())
        pipes = _fork_callers(system.connect, callers)
        client = stack.enter_context(contextlib.closing(system.connect()))
        stack.callback(callers.close)  # a local store's first caller serves the others
        fill(client, rounds)
        for line in sys.stdin:
            workload, round_number = json.loads(line)
            others = pipes if workload == CHAT else {}
            pids = [os.getpid(), *others, *system.server_pids()]
            cpu_s, began = cpu_seconds(pids), time.perf_counter()
            for pipe in others.values():
                pipe.send(round_number)
            seconds = _run_round(client, workload, round_number, 0)
            for pipe in others.values():
                seconds += pipe.recv()
            wall_s = time.perf_counter() - began
            time.sleep(_SETTLE_S)
            print(json.dumps({"cpu_s": cpu_seconds(pids) - cpu_s, "wall_s": wall_s, "seconds": seconds}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
