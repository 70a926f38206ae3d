"""A missed deadline shows where threads, tasks and child processes are."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import stacks
from support.waiting import TIMEOUT_S, until, wait_for

pytestmark = pytest.mark.long

# Both processes end when their input is closed.
FORKS = """
import asyncio, atexit, os, pathlib, select, sys

def stuck_at_exit():
    pathlib.Path("parent").touch()
    while not select.select([0], [], [], 0.05)[0]:
        pass
    os.wait()

async def stuck_in_a_task():
    asyncio.get_running_loop().call_soon(pathlib.Path("child").touch)
    await asyncio.Event().wait()

async def main():
    task = asyncio.create_task(stuck_in_a_task())
    while not select.select([0], [], [], 0)[0]:
        await asyncio.sleep(0.05)

if os.fork():
    print("not", "flushed")
    atexit.register(stuck_at_exit)
else:
    asyncio.run(main())
"""


@pytest.fixture
def stuck(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    monkeypatch.setattr(stacks, "ANSWER_S", TIMEOUT_S)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    reading, writing = os.pipe()
    with subprocess.Popen(
        [sys.executable, "-c", FORKS], cwd=tmp_path, stdin=reading, stdout=subprocess.PIPE
    ) as process:
        try:
            until(lambda: (tmp_path / "parent").exists() and (tmp_path / "child").exists())
            yield process
        finally:
            os.close(reading)
            os.close(writing)


def test_a_time_out_shows_the_output_threads_and_tasks_of_a_child_and_its_fork(stuck: subprocess.Popen[bytes]) -> None:
    with pytest.raises(subprocess.TimeoutExpired) as raised:
        stuck.communicate(timeout=0.2)
    raised.match("(?s) in stuck_at_exit.*== process.* in stuck_in_a_task")

    def shows_output() -> bool:  # on a busy machine the time may be over before the first read
        with pytest.raises(subprocess.TimeoutExpired) as again:
            stuck.communicate(timeout=0.2)
        return "not flushed" in again.value.__notes__[0]

    until(shows_output)


def test_run_looks_at_any_program_before_it_kills_it() -> None:
    with pytest.raises(subprocess.TimeoutExpired, match=r"== process \d+"):
        subprocess.run(["sleep", "900"], timeout=0.1, check=False)


def test_a_wait_shows_child_processes(stuck: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    family = stacks._family  # without the servers that other tests share
    monkeypatch.setattr(stacks, "_family", lambda pid: [member for member in family(pid) if member in (pid, stuck.pid)])
    monkeypatch.setattr(stacks, "_MOST_PROCESSES", 10_000)
    with pytest.raises(AssertionError, match=r"(?s)not in time: never; a state.* in stuck_at_exit"):
        until(bool, "never", 0, state=lambda: "a state")


def test_a_wait_shows_threads_and_the_inner_calls_of_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stacks, "_MOST_PROCESSES", 1)
    has_begun, may_end = threading.Event(), threading.Event()

    def in_a_thread() -> None:
        has_begun.set()
        may_end.wait()

    async def outer() -> None:
        await asyncio.to_thread(in_a_thread)

    async def main() -> None:
        task = asyncio.create_task(outer())
        try:
            await wait_for(has_begun.is_set)
            await wait_for(bool, "never", 0)
        finally:
            may_end.set()
            await task

    with pytest.raises(
        AssertionError, match=r"(?s)not in time: never.* in in_a_thread.* in outer\n[^\n]* in to_thread"
    ):
        asyncio.run(main())
