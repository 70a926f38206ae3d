"""How soon a store answers its first write: `timetier.local()` and `timetier dev`, beside `timetier up`.

Each round starts all three in new processes and on empty folders. The clock runs from before the start of Python.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import click

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine

_TIMEOUT_S = 600
_COMMAND = [sys.executable, "-c", "from timetier.jobs.command_line import main; main()"]
_LOCAL = """
import json, os, time, timetier

def open_and_write():
    store = timetier.local()
    store.table("chats").append("team", b"hi")
    return store

with open_and_write() as store:
    answered = time.time()
    # Not `ru_maxrss`, which begins at the size of the parent process.
    pids = {os.getpid(), store.status()["nodes"]["storage-0-0"]["pid"]}  # with its helper
    peak_kb = sum(int(line.split()[1]) for pid in pids for line in open(f"/proc/{pid}/status") if "VmHWM" in line)
began = time.time()
with open_and_write():
    print(json.dumps([answered, time.time() - began, peak_kb / 1024]))
"""
_CONNECT = """
import time, timetier

with timetier.connect() as store:
    store.table("chats").append("team", b"hi")
    print(time.time())
"""
_ROWS = {
    "local_s": "timetier.local(), to the first write (s)",
    "further_s": "a further store in that process (s)",
    "peak_mb": "memory with one store (MB)",
    "dev_s": "timetier dev, to the first write over HTTP (s)",
    "up_s": "timetier up and a program, to its first write (s)",
}


def _output(command: list[str], folder: Path) -> str:
    environment = os.environ | {"TIMETIER_DATA": str(folder)}
    return subprocess.check_output(command, env=environment, text=True, timeout=_TIMEOUT_S)


def _local(folder: Path) -> dict[str, float]:
    began = time.time()
    answered, further_s, peak_mb = json.loads(_output([sys.executable, "-c", _LOCAL], folder))
    return {"local_s": answered - began, "further_s": further_s, "peak_mb": peak_mb}


def _dev(folder: Path) -> dict[str, float]:
    began, command = time.time(), [*_COMMAND, "dev", "--port=0", "--json"]
    with subprocess.Popen(command, env=os.environ | {"TIMETIER_DATA": str(folder)}, stdout=subprocess.PIPE) as dev:
        try:
            assert dev.stdout is not None
            found = json.loads(dev.stdout.readline())
            url, headers = (
                f"{found['url']}/v1/tables/chats/owners/team/items",
                {"Authorization": f"Bearer {found['token']}"},
            )
            without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with without_proxy.open(urllib.request.Request(url, b"hi", headers), timeout=_TIMEOUT_S):
                return {"dev_s": time.time() - began}
        finally:
            dev.terminate()


def _up(folder: Path) -> dict[str, float]:
    began = time.time()
    try:
        _output([*_COMMAND, "up"], folder)
        return {"up_s": float(_output([sys.executable, "-c", _CONNECT], folder)) - began}
    finally:
        _output([*_COMMAND, "down"], folder)


def _measure(rounds: int) -> Report:
    with temporary_folder("starts") as folder:
        found = []
        for number in range(rounds):
            progress(f"round {number + 1} of {rounds}")
            found.append(_local(folder / "local") | _dev(folder / "dev") | _up(folder / f"up-{number}"))
        medians = {name: statistics.median(one[name] for one in found) for name in _ROWS}
        return {"machine": describe_machine(folder), "rounds": found, "medians": medians}


def _text(report: Report) -> str:
    medians = report["medians"]
    lines = [f"{title:<52}{medians[name]:8.2f}" for name, title in _ROWS.items()]
    return "\n".join(
        [*lines, f"{'timetier.local(), relative to timetier up':<52}{medians['local_s'] / medians['up_s']:8.2f}"]
    )


@click.command(help=__doc__)
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="The report has their medians.")
@click.option("--quick", is_flag=True, help="One round, to check that the benchmark works.")
@output_options()
def main(rounds: int, quick: bool, output: Output) -> None:
    output.run("starts", lambda: _measure(1 if quick else rounds), _text)


if __name__ == "__main__":
    main()
