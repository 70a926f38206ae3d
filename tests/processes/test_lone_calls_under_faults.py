"""Blocking callers in processes of their own, while real nodes are paused and killed, and signal handlers raise."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import time
from collections import Counter
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from fakes.socket_model import is_lone
from support.waiting import until
from timetier import AsyncStore, OutcomeUnknown, Page, Store, Unavailable
from timetier.benchmarks.harness.nodes import NodeProcesses, open_store
from timetier.cluster.model.config.model import Config

ROOMS = ("a", "b", "c")
PAGE = 5
forks = multiprocessing.get_context("fork")


class Interrupt(Exception):
    pass


def connect(config: Config) -> Store:
    async def open_async() -> AsyncStore:
        return open_store(config.data_dir, config)

    return Store.open(open_async)


def call_until_ended(config: Config, number: int, shared: dict[str, Any]) -> None:
    """Append and read pages. Hand back the pages, the values that were acknowledged, and the number of interrupts."""
    random, acknowledged = Random(number), shared["acknowledged"]
    pages: list[tuple[str, int, list[bytes]]] = []
    written: list[bytes] = []
    interrupts, is_armed = 0, False

    def interrupt(*_: object) -> None:
        nonlocal is_armed
        if is_armed:
            is_armed = False
            raise Interrupt

    def call() -> None:
        nonlocal is_armed
        room = ROOMS[place := random.randrange(len(ROOMS))]
        least, value = acknowledged[place], f"{number} {turn}".encode()
        try:
            is_armed = random.random() < 0.03
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0.000_01, 0.000_5) if is_armed else 0)
            found = table.append(room, value) if random.random() < 0.2 else table.timeline(room, limit=PAGE)
        finally:
            is_armed = False
        assert found.version >= least, f"version {found.version} of {room} after {least}"
        if isinstance(found, Page):
            pages.append((room, found.version, [item.value for item in found.items]))
        else:
            written.append(value)
        with acknowledged.get_lock():
            acknowledged[place] = max(acknowledged[place], found.version)

    signal.signal(signal.SIGALRM, interrupt)
    with connect(config) as store:
        table = store.table("chat")
        for turn in count():  # noqa: B007
            if shared["ended"].is_set():
                break
            try:
                shared["lone"][number] += is_lone(store, call)
            except Interrupt:
                interrupts += 1
            except (OutcomeUnknown, Unavailable):
                pass
    shared["results"].put((pages, written, interrupts))


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_no_page_is_stale_or_wrong_and_no_write_lost_or_applied_twice() -> None:
    lone = forks.Array("q", 3, lock=False)
    shared = {"acknowledged": forks.Array("q", 3), "lone": lone, "ended": forks.Event(), "results": forks.Queue()}

    def await_lone_calls() -> None:
        before = list(lone)
        until(lambda: all(now > was + 100 or not one.is_alive() for now, was, one in zip(lone, before, callers)))  # noqa: B905
        assert all(one.is_alive() for one in callers)

    with TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        config = Config.model_validate({"data_dir": folder, "tables": {"chat": {}}})
        nodes = stack.enter_context(NodeProcesses(Path(folder), config, tiers=["storage", "cache"]))
        callers = [forks.Process(target=call_until_ended, args=(config, number, shared)) for number in range(3)]
        for caller in callers:
            caller.start()
            stack.callback(caller.join)
            stack.callback(caller.kill)
        for name, pause_s in zip(list(nodes.pids), (0.08, 0.7, 0.08, 0.7), strict=True):
            await_lone_calls()
            os.kill(nodes.pids[name], signal.SIGSTOP)
            time.sleep(pause_s)
            os.kill(nodes.pids[name], signal.SIGCONT)
        for name in ("storage-0-1", "cache-0-0"):
            await_lone_calls()
            nodes.restart(name)
        await_lone_calls()
        shared["ended"].set()
        found = [shared["results"].get(timeout=60) for _ in callers]
        with connect(config) as store:
            items = {room: list(store.table("chat").iterate(room)) for room in ROOMS}

    stored = Counter(item.value for room in ROOMS for item in items[room])
    assert set(stored.values()) == {1}
    for pages, written, interrupts in found:
        assert interrupts and set(written) <= set(stored)
        for room, version, values in pages:
            assert values == [item.value for item in items[room] if item.version <= version][:PAGE]
