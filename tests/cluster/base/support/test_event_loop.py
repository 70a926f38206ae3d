"""`QuickLoop` does what asyncio's loop does, also in the turns that it runs itself."""

from __future__ import annotations

import asyncio
import contextvars
import random
import socket
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
from timetier.cluster.base.support import event_loop
from timetier.cluster.base.support.event_loop import QuickLoop, new_event_loop

_MAX_WAIT_S = 120.0


def run(body: Coroutine[Any, Any, Any], new_loop: Callable[[], asyncio.AbstractEventLoop] = QuickLoop) -> Any:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(asyncio.wait_for(body, _MAX_WAIT_S))


class Reader(asyncio.Protocol):
    """Gives what arrives from `peer` to `take`."""

    def __init__(self, take: Callable[[bytes], object], peer: socket.socket) -> None:
        self.take, self.peer = take, peer
        self.ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        self.forget: Callable[[], object] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if isinstance(loop := asyncio.get_running_loop(), QuickLoop):
            self.forget = loop.read_directly(self.transport, self)

    def data_received(self, data: bytes) -> None:
        self.take(data)

    def connection_lost(self, error: Exception | None) -> None:
        if self.forget is not None:
            self.forget()
        self.ended.set_result(error)


@asynccontextmanager
async def reading(take: Callable[[bytes], object]) -> AsyncIterator[Reader]:
    own, peer = socket.socketpair()
    with peer:
        _, reader = await asyncio.get_running_loop().create_unix_connection(lambda: Reader(take, peer), sock=own)
        try:
            yield reader
        finally:
            reader.transport.abort()
            await reader.ended


def errors_of_loop() -> list[BaseException]:
    errors: list[BaseException] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, told: errors.append(told["exception"]))
    return errors


async def random_program(seed: int) -> list[int]:
    """After a message, callbacks, tasks and futures start and cancel each other. Return the order in which they ran."""
    loop, rng = asyncio.get_running_loop(), random.Random(seed)
    order: list[int] = []
    handles: dict[int, asyncio.Handle] = {}
    left = {0}
    numbers = iter(range(1, 200))
    done = loop.create_future()

    async def task(number: int) -> None:
        await asyncio.sleep(0)
        happen(number)

    def begin(number: int) -> None:
        left.add(number)
        match rng.randrange(3):
            case 0:
                handles[number] = loop.call_soon(happen, number)
            case 1:
                loop.create_task(task(number))
            case _:
                future = loop.create_future()
                future.add_done_callback(lambda _: happen(number))
                future.set_result(None)

    def happen(number: int) -> None:
        order.append(number)
        left.remove(number)
        handles.pop(number, None)
        if len(left) > 1 and handles and rng.random() < 0.2:
            other = rng.choice(sorted(handles))
            handles.pop(other).cancel()
            left.remove(other)
        for _, following in zip(range(rng.randint(1, 2)), numbers, strict=False):
            begin(following)
        if not left:
            done.set_result(None)

    async with reading(lambda _: happen(0)) as reader:
        reader.peer.send(b"x")
        await done
    return order


@pytest.mark.parametrize("seed", range(20))
def test_callbacks_and_tasks_run_in_the_order_of_asyncios_loop(seed: int) -> None:
    order = run(random_program(seed))
    assert len(order) > 100
    assert order == run(random_program(seed), asyncio.new_event_loop)


def test_messages_and_their_callbacks_take_no_turn_of_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_loop, "_TIDY_S", _MAX_WAIT_S)

    async def body() -> None:
        loop: Any = asyncio.get_running_loop()
        queue: asyncio.Queue[bytes] = asyncio.Queue()
        turns = Mock(wraps=loop._run_once)
        monkeypatch.setattr(loop, "_run_once", turns)
        async with reading(queue.put_nowait) as reader:
            for number in range(200):
                reader.peer.send(b"%d" % number)
                assert await queue.get() == b"%d" % number
        assert turns.call_count < 5

    run(body())


@pytest.mark.parametrize("flood", ["messages", "callbacks"])
def test_timers_threads_and_other_sockets_get_through_a_flood(flood: str) -> None:
    async def body() -> None:
        loop = asyncio.get_running_loop()
        count = 0

        def again(_: object = None) -> None:
            nonlocal count
            count += 1
            if flood == "messages":
                reader.peer.send(b"x")
            elif not reader.transport.is_closing():
                loop.call_soon(again)

        async with reading(again) as reader:
            again()
            await asyncio.sleep(0.01)
            assert await asyncio.to_thread(int, "7") == 7
            one, other = socket.socketpair()
            with one, other:
                one.setblocking(False)
                loop.call_soon(other.send, b"other")
                assert await loop.sock_recv(one, 10) == b"other"
        assert count > 1

    run(body())


def test_a_timer_that_a_message_sets_ends_the_wait_for_further_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_loop, "_TIDY_S", _MAX_WAIT_S)

    async def body() -> None:
        loop = asyncio.get_running_loop()
        fired = loop.create_future()
        began = loop.time()
        async with reading(lambda _: loop.call_later(0.02, lambda: fired.set_result(loop.time()))) as reader:
            reader.peer.send(b"x")
            assert began + 0.019 <= await fired < began + _MAX_WAIT_S / 2

    run(body())


def test_a_response_that_came_while_the_loop_was_busy_is_read_before_its_time_out() -> None:
    async def body() -> None:
        loop = asyncio.get_running_loop()
        order: asyncio.Queue[bytes] = asyncio.Queue()

        def take(data: bytes) -> None:
            order.put_nowait(data)
            if data == b"request":
                due = loop.call_later(0.002, order.put_nowait, b"time-out").when()
                reader.peer.send(b"response")
                while loop.time() <= due:
                    pass

        async with reading(take) as reader:
            reader.peer.send(b"request")
            assert [await order.get() for _ in range(3)] == [b"request", b"response", b"time-out"]

    run(body())


def test_cancelled_timers_do_not_pile_up_while_none_is_due() -> None:
    async def body() -> None:
        loop = asyncio.get_running_loop()
        first = loop.call_later(10 * _MAX_WAIT_S, print)
        first.cancel()
        is_kept = weakref.ref(first)
        del first
        deadline = loop.time() + _MAX_WAIT_S / 4
        while is_kept() is not None:
            assert loop.time() < deadline
            loop.call_later(10 * _MAX_WAIT_S, print).cancel()
            await asyncio.sleep(0)

    run(body())


def test_an_error_of_a_callback_is_reported_and_the_others_run() -> None:
    async def body() -> None:
        errors = errors_of_loop()
        asyncio.get_running_loop().call_soon(int, "x")
        await asyncio.sleep(0)
        assert [type(error) for error in errors] == [ValueError]

    run(body())


def test_an_error_of_a_protocol_ends_its_connection_alone() -> None:
    async def body() -> None:
        errors = errors_of_loop()
        queue: asyncio.Queue[bytes] = asyncio.Queue()
        async with reading(int) as broken, reading(queue.put_nowait) as sound:
            broken.peer.send(b"x")
            await asyncio.shield(broken.ended)
            sound.peer.send(b"y")
            assert await queue.get() == b"y"
        assert [type(error) for error in errors] == [ValueError]

    run(body())


@pytest.mark.parametrize("end", ["shutdown", "close", "reset"])
def test_the_end_of_a_connection_is_seen_after_its_data(end: str) -> None:
    async def body() -> None:
        taken: list[bytes] = []
        async with reading(taken.append) as reader:
            if end == "reset":
                reader.transport.write(b"never read")
            reader.peer.send(b"last")
            if end == "shutdown":
                reader.peer.shutdown(socket.SHUT_WR)
            else:
                reader.peer.close()
            error = await asyncio.shield(reader.ended)
        assert taken == [b"last"]
        assert isinstance(error, ConnectionResetError) == (end == "reset")

    run(body())


def test_a_paused_connection_is_not_read() -> None:
    async def body() -> None:
        queue: asyncio.Queue[bytes] = asyncio.Queue()
        async with reading(queue.put_nowait) as paused, reading(queue.put_nowait) as other:
            paused.transport.pause_reading()
            paused.peer.send(b"late")
            for _ in range(3):
                other.peer.send(b"other")
                assert await queue.get() == b"other"
            paused.transport.resume_reading()
            assert await queue.get() == b"late"

    run(body())


def test_callbacks_run_in_their_context() -> None:
    variable = contextvars.ContextVar("variable", default="none")

    async def body() -> None:
        loop, seen = asyncio.get_running_loop(), []
        variable.set("first")
        loop.call_soon(lambda: seen.append(variable.get()))
        loop.call_soon(lambda: seen.append(variable.get()), context=contextvars.Context())
        variable.set("second")
        await asyncio.sleep(0)
        assert seen == ["first", "none"]

    run(body())


def test_the_loop_stops_and_goes_on_and_leaves_no_file_open() -> None:
    files = len(list(Path("/proc/self/fd").iterdir()))
    loop, seen = QuickLoop(), list[int]()
    loop.call_soon(loop.stop)
    loop.call_soon(lambda: loop.call_soon(seen.append, 1))
    loop.run_forever()
    assert seen == []
    stopper = threading.Thread(target=loop.call_soon_threadsafe, args=[loop.stop])
    loop.call_soon(stopper.start)
    loop.run_forever()
    stopper.join()
    assert seen == [1]
    loop.close()
    assert len(list(Path("/proc/self/fd").iterdir())) <= files
    with pytest.raises(RuntimeError, match="closed"):
        loop.call_soon(print)


@pytest.mark.parametrize(("debug", "is_quick"), [("", True), ("1", False)])
def test_debug_mode_gets_the_usual_loop(monkeypatch: pytest.MonkeyPatch, debug: str, is_quick: bool) -> None:
    monkeypatch.setenv("PYTHONASYNCIODEBUG", debug)
    with closing(new_event_loop()) as loop:
        assert isinstance(loop, QuickLoop) == is_quick


def test_callbacks_of_other_threads_share_the_order_and_none_is_lost() -> None:
    async def body() -> None:
        loop, seen = asyncio.get_running_loop(), list[int]()

        def add_many() -> None:
            for number in range(2, 2_000):
                loop.call_soon_threadsafe(seen.append, number)

        loop.call_soon_threadsafe(seen.append, 0)
        loop.call_soon(seen.append, 1)
        await asyncio.to_thread(add_many)
        assert seen == list(range(2_000))

    run(body())


def test_a_program_without_epoll_gets_the_usual_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("select.epoll")
    with closing(new_event_loop()) as loop:
        assert not isinstance(loop, QuickLoop)
        assert loop.run_until_complete(asyncio.sleep(0, "done")) == "done"


def test_the_transport_keeps_its_socket_when_direct_reads_end() -> None:
    async def body() -> None:
        queue: asyncio.Queue[bytes] = asyncio.Queue()
        async with reading(queue.put_nowait) as reader:
            assert reader.forget is not None
            reader.forget()
            reader.peer.send(b"x")
            assert await queue.get() == b"x"

    run(body())
