"""The fast door of the direct transport: requests that are answered without a task, at once or later."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

import pytest
from fakes.direct_node import NODE, Node, connect, figure, run, serve
from support.waiting import wait_for
from timetier.cluster.errors import Unavailable, VersionConflict
from timetier.cluster.infra.transports.base import CallError, Reply
from timetier.cluster.model.messages import BlockBytes, FileList, Files, Message, Ping, Pong, raise_failure

pytestmark = pytest.mark.usefixtures("each_loop")


class Door:
    """Answers `BlockBytes` at once, `FileList` when its gate is opened, and leaves all else to the handler."""

    def __init__(self) -> None:
        self.waiting: dict[str, Reply] = {}

    def begin(self, message: Message, reply: Reply) -> bool:
        match message:
            case BlockBytes(b"wrong"):
                raise VersionConflict("another version", version=7)
            case BlockBytes(data):
                reply(BlockBytes(data[::-1]))
                return True
            case FileList(gate):
                self.waiting[gate] = reply
                return True
        return False

    def open(self, gate: str) -> None:
        self.waiting.pop(gate)(Files([gate], b"", b"", False))


def test_answers_at_once_later_by_the_handler_and_as_errors(listen: dict[str, Any]) -> None:
    async def body() -> None:
        door = Door()
        async with serve(Node(), listen, begin=door.begin) as server, connect(server.address) as transport:
            assert await transport.call(NODE, BlockBytes(b"abc"), 60) == BlockBytes(b"cba")
            assert await transport.call(NODE, Ping(), 60) == Pong(), "by the handler"
            with pytest.raises(VersionConflict) as conflict:
                raise_failure(await transport.call(NODE, BlockBytes(b"wrong"), 5))
            assert conflict.value.version == 7
            later = [asyncio.create_task(transport.call(NODE, FileList(gate), 5)) for gate in "ab"]
            await wait_for(lambda: len(door.waiting) == 2)
            assert server.at_work == 2
            door.open("b")
            assert await later[1] == Files(["b"], b"", b"", False)
            door.waiting.pop("a")(Unavailable("it failed later"))
            with pytest.raises(Unavailable, match="it failed later"):
                raise_failure(await later[0])
            assert server.at_work == 0

    run(body())


def test_a_second_answer_to_a_request_goes_nowhere(listen: dict[str, Any]) -> None:
    async def body() -> None:
        door = Door()
        async with serve(Node(), listen, begin=door.begin) as server, connect(server.address) as transport:
            call = asyncio.create_task(transport.call(NODE, FileList("a"), 5))
            await wait_for(lambda: "a" in door.waiting)
            reply = door.waiting["a"]
            reply(Pong())
            reply(BlockBytes(b"twice"))
            assert await call == Pong()
            assert await transport.call(NODE, BlockBytes(b"xy"), 60) == BlockBytes(b"yx")
            assert server.at_work == 0 and figure(transport, "late_replies") == 0

    run(body())


@pytest.mark.medium
def test_thousands_of_requests_in_one_piece_are_answered_with_few_allowed_at_a_time(listen: dict[str, Any]) -> None:
    """Each answer makes room for the next request: that must neither nest nor stop."""

    async def body() -> None:
        door = Door()
        async with (
            serve(Node(), listen, begin=door.begin, max_in_flight=2) as server,
            connect(server.address) as transport,
        ):
            await transport.call(NODE, Ping(), 5)
            held = [asyncio.create_task(transport.call(NODE, FileList(gate), 10)) for gate in "ab"]
            calls = [asyncio.create_task(transport.call(NODE, BlockBytes(b"%d" % n), 10)) for n in range(5_000)]
            await wait_for(lambda: len(door.waiting) == 2)
            assert not any(call.done() for call in calls), "they stay unread while two are being answered"
            door.open("a")
            door.open("b")
            await asyncio.gather(*held)
            assert await asyncio.gather(*calls) == [BlockBytes((b"%d" % n)[::-1]) for n in range(5_000)]

    run(body())


def test_requests_beyond_the_limit_are_refused_whichever_door_they_came_by(listen: dict[str, Any]) -> None:
    async def body() -> None:
        door = Door()
        async with (
            serve(Node(), listen, begin=door.begin, max_handlers=3) as server,
            connect(server.address) as transport,
        ):
            held = [asyncio.create_task(transport.call(NODE, FileList(gate), 10)) for gate in "abc"]
            await wait_for(lambda: len(door.waiting) == 3)
            with pytest.raises(Unavailable, match="3 requests"):
                raise_failure(await transport.call(NODE, BlockBytes(b"x"), 5))
            for gate in "abc":
                door.open(gate)
            await asyncio.gather(*held)
            assert await transport.call(NODE, BlockBytes(b"xy"), 60) == BlockBytes(b"yx")

    run(body())


def test_whoever_can_not_take_an_answer_harms_no_other_call(
    listen: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    async def body() -> None:
        door = Door()
        async with serve(Node(), listen, begin=door.begin) as server, connect(server.address) as transport:
            await transport.call(NODE, Ping(), 5)
            taken: list[Message | Exception] = []

            def refuse(outcome: Message | Exception) -> None:
                raise ZeroDivisionError(str(outcome))

            with caplog.at_level(logging.CRITICAL + 1, logger="timetier"):
                transport.begin(NODE, BlockBytes(b"ab"), 5, refuse)
                transport.begin(NODE, BlockBytes(b"cd"), 5, taken.append)
                await wait_for(lambda: len(taken) == 1)
            assert taken == [BlockBytes(b"dc")]
            assert figure(server, "connections") == 1

    run(body())


def test_a_call_that_is_begun_is_told_once_what_came_of_it(listen: dict[str, Any]) -> None:
    async def body() -> None:
        door = Door()
        told: dict[str, list[Message | Exception]] = {name: [] for name in ("stranger", "late", "ended", "closed")}
        async with serve(Node(), listen, begin=door.begin) as server, connect(server.address) as transport:
            transport.begin("storage-9-9", Ping(), 5, told["stranger"].append)
            await transport.call(NODE, Ping(), 5)
            transport.begin(NODE, FileList("late"), 0.05, told["late"].append)
            await wait_for(lambda: bool(told["stranger"] and told["late"]))
            door.open("late")
            await wait_for(lambda: figure(transport, "late_replies") == 1)
            transport.begin(NODE, FileList("ended"), 60, told["ended"].append)
            await wait_for(lambda: "ended" in door.waiting)
            await server.stop()
            await wait_for(lambda: bool(told["ended"]))
            await transport.close()
            transport.begin(NODE, Ping(), 5, partial(told["closed"].append))
            await wait_for(lambda: bool(told["closed"]))
        sent = {
            name: [error.sent for error in outcomes if isinstance(error, CallError)] for name, outcomes in told.items()
        }
        assert sent == {"stranger": [False], "late": [True], "ended": [True], "closed": [False]}

    run(body())
