"""The event loop of `support/virtual_time.py` never runs ahead of a thread."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable

import pytest
from support import virtual_time
from timetier.cluster.support.read_threads import ReadThreads

USES = {
    "executor": lambda: asyncio.get_running_loop().run_in_executor(None, int),
    "thread": lambda: threading.Thread(target=int).start(),
    "read": lambda: ReadThreads("read", 1).run([lambda: None], lambda _: None),
}


@pytest.mark.parametrize("use", USES.values(), ids=list(USES))
def test_a_thread_fails_the_test_even_if_the_error_is_caught(use: Callable[[], object]) -> None:
    async def main() -> None:
        with contextlib.suppress(Exception):
            use()

    with pytest.raises(virtual_time.ThreadRefused):
        virtual_time.run(main())
    assert asyncio.run(asyncio.to_thread(int)) == 0


def test_work_in_place_gives_results_and_errors_without_a_thread() -> None:
    error, ran_in = OSError("a bad block"), list[int]()

    def fail() -> None:
        raise error

    async def main() -> None:
        ran_in.append(await asyncio.to_thread(threading.get_ident))
        ended: asyncio.Future[Exception | None] = asyncio.Future()
        ReadThreads("read", 1).run([fail, lambda: ran_in.append(threading.get_ident())], ended.set_result)
        assert await ended is error

    virtual_time.run(main(), threads_in_place=True)
    assert ran_in == [threading.get_ident()] * 2
