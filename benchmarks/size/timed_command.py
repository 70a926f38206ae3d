"""Runs one job as its command does, and prints what it has taken after its start, as JSON. It suits release 0.7 too."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import io
import json
import logging
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any, cast

import pyarrow as pa
from timetier.actors.client.connection import connect_async
from timetier.actors.runtime import process_facts
from timetier.jobs import sink
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import enter, run_command

from ..harness.processes import machine_cpu_seconds
from .small_messages import divide_messages

_MODULES = (
    "cluster.operations.backup.restore.restore",
    "cluster.operations.backup.upkeep.check",
    "jobs.backup",
    "jobs.export",
    "cluster.access.datasets.whole_table",
    "cluster.operations.admin.verify",
)
_WORKERS = 4


class _Tasks(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.cpu_s: list[float] = []
        self.own_cpu_s: list[float] = []  # without Ray's threads

    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(record.args, tuple) and "s of CPU" in record.msg:
            cpu_s, ray_cpu_s = cast("tuple[float, float]", record.args[1:])
            self.cpu_s.append(cpu_s)
            self.own_cpu_s.append(cpu_s - ray_cpu_s)


def _import_all() -> list[partial[object]]:
    return [partial(importlib.import_module, f"timetier.{name}") for name in _MODULES] + [
        partial(pa.array, [0])
    ]  # it imports pandas


async def _start_workers(namespace: str, divisor: int) -> None:
    """Have Ray start the processes of tasks, which a real job does once in hours."""
    async with await connect_async(namespace=namespace) as store:
        if hasattr(store, "runner") and store.view.has_several_groups:
            from timetier.cluster.infra.scripting.subtasks import Subtask
            from timetier.cluster.operations.backup.take.cold_copies import find_files
            from timetier.cluster.operations.sink.settings import SinkSettings

            needs: list[Any] = [*_import_all(), partial(divide_messages, divisor)]
            needs.append(partial(time.sleep, 3.0))  # so that each gets a worker of its own
            idle = Subtask("start", partial(find_files, [], SinkSettings()), needs=needs)
            await (await store.runner(sys.exit)).results([idle] * _WORKERS)  # a note: no task has done it


def main(folder: str, namespace: str, divisor: str, *words: str) -> None:
    for do_import in _import_all():
        do_import()
    divide_messages(int(divisor))
    began_s = time.monotonic()
    enter(Path(folder), None)
    asyncio.run(_start_workers(namespace, int(divisor)))
    start_s, tasks, log = (
        time.monotonic() - began_s,
        _Tasks(),
        logging.getLogger("timetier.actors.client.subtask_runner"),
    )
    log.setLevel(logging.INFO)
    log.addHandler(tasks)
    log.propagate = False
    print("begun", file=sys.__stdout__, flush=True)
    ray_cpu_s = getattr(process_facts, "ray_threads_cpu_s", lambda: 0.0)
    began_ray_cpu_s, began_s, began_cpu_s = ray_cpu_s(), time.monotonic(), time.process_time()
    began_machine_s = machine_cpu_seconds()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        if words[0] == "sink":  # the program of its Ray job
            try:
                sink.main([*words[1:], "--namespace", namespace])
            except SystemExit as end:
                status = end.code
        else:
            status = run_command(commands, [*words, "--namespace", namespace, "--data-dir", folder])
    if status:
        sys.exit(f"timetier {words[0]} has failed: {output.getvalue()}")
    taken = {"seconds": time.monotonic() - began_s, "command_cpu_s": time.process_time() - began_cpu_s}
    taken["busy_cores"] = (machine_cpu_seconds() - began_machine_s) / taken["seconds"]
    own_cpu_s = taken["command_cpu_s"] - max(0.0, ray_cpu_s() - began_ray_cpu_s)
    taken["busiest_own_cpu_s"] = max([own_cpu_s, *tasks.own_cpu_s])
    print(json.dumps(taken | {"start_s": start_s, "tasks": tasks.cpu_s}), file=sys.__stdout__, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
