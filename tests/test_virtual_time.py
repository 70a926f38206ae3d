"""The event loop of `support/virtual_time.py` skips waiting, and never runs ahead of a thread."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import StorageCluster
from support import virtual_time
from timetier.cluster.base.support.read_threads import ReadThreads

DAY_S = 86_400
USES = {
    "thread": lambda: threading.Thread(target=int).start(),
    "server": lambda: asyncio.start_server(lambda *_: None, "127.0.0.1", 0),
    "connection": lambda: asyncio.open_unix_connection("nowhere"),
}


def test_work_takes_no_time_and_a_timer_of_a_day_ends() -> None:
    async def main() -> tuple[float, float]:
        now = virtual_time.clock()
        await asyncio.to_thread(time.sleep, 0.02)
        after_work = now()
        await asyncio.sleep(DAY_S)
        return after_work, now()

    assert virtual_time.run(main()) == pytest.approx((0, DAY_S), abs=0.01)


@pytest.mark.parametrize("use", USES.values(), ids=list(USES))
def test_a_thread_or_a_socket_fails_the_test_even_if_the_error_is_caught(use: Callable[[], Any]) -> None:
    async def main() -> None:
        with contextlib.suppress(Exception):
            await use()

    with pytest.raises(virtual_time.Refused):
        virtual_time.run(main())
    assert asyncio.run(asyncio.to_thread(int)) == 0


def test_work_for_threads_gives_results_and_errors_without_a_thread() -> None:
    error, ran_in = OSError("a bad block"), list[int]()

    def fail() -> None:
        raise error

    async def main() -> None:
        ran_in.append(await asyncio.to_thread(threading.get_ident))
        ended: asyncio.Future[Exception | None] = asyncio.Future()
        ReadThreads("read", 1).run([fail, lambda: ran_in.append(threading.get_ident())], ended.set_result)
        assert await ended is error

    virtual_time.run(main())
    assert ran_in == [threading.get_ident()] * 2


def test_a_time_limit_does_not_overtake_a_real_thread() -> None:
    def work() -> int:
        time.sleep(0.05)
        return threading.get_ident()

    thread = virtual_time.run(asyncio.wait_for(asyncio.to_thread(work), DAY_S), real_threads=True)
    assert thread != threading.get_ident()


def test_a_time_limit_does_not_overtake_a_real_read_and_waiting_is_skipped_again_after_it() -> None:
    async def read() -> float:
        threads, ended = ReadThreads("read", 1), asyncio.Event()
        threads.run([lambda: time.sleep(0.05)], lambda _: ended.set())
        threads.stop()
        await asyncio.wait_for(ended.wait(), DAY_S)
        await asyncio.sleep(DAY_S)
        return virtual_time.clock()()

    assert virtual_time.run(read(), real_threads=True) > DAY_S


def test_time_passes_beside_a_real_thread_that_hangs() -> None:
    async def main() -> None:
        release = threading.Event()
        try:
            await asyncio.wait_for(asyncio.to_thread(release.wait), 0.01)
        finally:
            release.set()

    with pytest.raises(TimeoutError):
        virtual_time.run(main(), real_threads=True)


def test_a_cluster_refuses_the_real_clock_unless_its_test_asks_for_that(tmp_path: Path) -> None:
    async def start() -> None:
        async with StorageCluster(tmp_path):
            pass

    with pytest.raises(AssertionError, match="nodes on the real clock"):
        asyncio.run(start())
