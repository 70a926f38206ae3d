"""Scripts under asyncio."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from fakes.memory_network import MemoryNetwork
from support import virtual_time
from timetier.cluster.errors import InvalidRequest, TooLarge
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Call, CallFailed, Script, Sleep, side_by_side
from timetier.cluster.infra.transports.base import CallError, Transport
from timetier.cluster.model.messages import MAX_FRAME_BYTES, BlockBytes, Failure, FileList, Message, Ping


class Echo:
    """Answers when `together` calls have come."""

    def __init__(self, together: int = 1) -> None:
        self.together = together
        self.arrived = 0
        self.all_here = asyncio.Event()
        self.cancelled = 0

    async def handle(self, message: Message) -> Message | None:
        if isinstance(message, FileList):
            raise InvalidRequest("cursor: wrong")
        self.arrived += 1
        if self.arrived >= self.together:
            self.all_here.set()
        await self.all_here.wait()
        return message


def transport(echo: Echo) -> Transport:
    net = MemoryNetwork()
    for name in ("a", "b", "c"):
        net.register(name, echo.handle)
    return net.transport("client")


def calls(*nodes: str, timeout_s: float = 5.0) -> list[Call]:
    return [Call(node, BlockBytes(node.encode()), timeout_s) for node in nodes]


def test_calls_of_one_list_are_made_in_parallel_and_answered_in_order() -> None:
    def script() -> Script[Any]:
        one = yield calls("a")
        three = yield calls("c", "a", "b")
        none = yield []
        return one, three, none

    async def body() -> None:
        first, later = Echo(), Echo(together=3)
        assert await drive(script_of_one(), transport(first)) == [BlockBytes(b"a")]
        # None of the three would be answered if they were not under way together.
        assert await drive(script_of_three(), transport(later)) == [
            BlockBytes(b"c"),
            BlockBytes(b"a"),
            BlockBytes(b"b"),
        ]
        one, three, none = await drive(script(), transport(Echo()))
        assert (len(one), len(three), none) == (1, 3, [])

    def script_of_one() -> Script[Any]:
        return (yield calls("a"))

    def script_of_three() -> Script[Any]:
        return (yield calls("c", "a", "b"))

    virtual_time.run(body())


def test_calls_without_an_answer_and_failures_are_results_like_others() -> None:
    def script() -> Script[Any]:
        return (yield [*calls("nobody", "a"), Call("b", FileList(""), 5.0)])

    def late() -> Script[Any]:
        return (yield calls("a", timeout_s=0.02))

    async def body() -> None:
        failed, answered, refused = await drive(script(), transport(Echo()))
        assert failed == CallFailed("nobody", "nobody does not run", False)
        assert answered == BlockBytes(b"a")
        assert refused == Failure("InvalidRequest", "cursor: wrong", {})
        (failed,) = await drive(late(), transport(Echo(together=2)))
        assert (failed.node, failed.sent) == ("a", True)

    virtual_time.run(body())


def test_a_sleep_lasts_and_gives_the_time() -> None:
    def script() -> Script[tuple[float, float]]:
        before_s = yield Sleep(0.0)
        after_s = yield Sleep(0.03)
        return before_s, after_s

    async def body() -> None:
        before_s, after_s = await drive(script(), transport(Echo()))
        assert after_s - before_s >= 0.03
        assert 0 <= asyncio.get_running_loop().time() - after_s < 5

    virtual_time.run(body())


def test_a_script_can_finish_or_fail_without_any_effect() -> None:
    def done() -> Script[int]:
        if False:
            yield []
        return 3

    def broken() -> Script[int]:
        yield calls("a")
        raise InvalidRequest("owner: missing")

    async def body() -> None:
        assert await drive(done(), transport(Echo())) == 3
        with pytest.raises(InvalidRequest, match="owner"):
            await drive(broken(), transport(Echo()))

    virtual_time.run(body())


@pytest.mark.parametrize("position", [0, 1])
def test_an_error_that_is_no_missing_answer_is_raised_inside_the_script(position: int) -> None:
    def script(catch: bool) -> Script[Any]:
        batch = calls("a", "b")
        batch[position] = Call("c", BlockBytes(bytes(MAX_FRAME_BYTES + 1)), 5.0)
        try:
            yield batch
        except TooLarge as error:
            if not catch:
                raise
            return error.limit, (yield [Call("a", Ping(), 5.0)])

    async def body() -> None:
        assert await drive(script(True), transport(Echo())) == (MAX_FRAME_BYTES, [Ping()])
        with pytest.raises(TooLarge):
            await drive(script(False), transport(Echo()))
        assert asyncio.all_tasks() == {asyncio.current_task()}

    virtual_time.run(body())


@pytest.mark.parametrize("nodes", [["a"], ["a", "b", "c"]])
def test_cancelling_the_driver_closes_the_script_and_gives_up_its_calls(nodes: list[str]) -> None:
    closed: list[str] = []

    def script() -> Script[Any]:
        try:
            yield calls(*nodes)
        finally:
            closed.append("yes")

    async def body() -> None:
        echo = Echo(together=99)
        driver = asyncio.create_task(drive(script(), transport(echo)))
        async with asyncio.timeout(5):
            while echo.arrived < len(nodes):  # noqa: ASYNC110
                await asyncio.sleep(0)
        driver.cancel()
        await asyncio.wait({driver}, timeout=2)  # sooner than the calls' own deadline
        assert driver.cancelled()
        assert closed == ["yes"]
        echo.all_here.set()
        async with asyncio.timeout(5):
            while len(asyncio.all_tasks()) > 1:  # noqa: ASYNC110
                await asyncio.sleep(0)

    virtual_time.run(body())


class Starved:
    """A transport to a node that answers nothing for `silent_s` seconds. `at_work`: what the kernel tells of it."""

    def __init__(self, silent_s: float, *, at_work: bool) -> None:
        self.silent_s = silent_s
        self.at_work = at_work

    def is_at_work(self, node: str) -> bool:
        return self.at_work

    def begin(self, node: str, message: Message, timeout_s: float, then: Any) -> None:
        loop = asyncio.get_running_loop()
        late = CallError("no answer", sent=True)
        loop.call_later(min(self.silent_s, timeout_s), then, message if self.silent_s < timeout_s else late)


@pytest.mark.parametrize("at_work", [True, False])
def test_a_silent_node_keeps_its_call_while_the_kernel_says_that_it_has_work(at_work: bool) -> None:
    def script() -> Script[Any]:
        (answer,) = yield [Call("a", BlockBytes(b"a"), 5.0, quiet_s=0.1, silence_s=0.1)]
        return answer

    transport: Any = Starved(3.0, at_work=at_work)
    answer = virtual_time.run(drive(script(), transport))
    assert answer == BlockBytes(b"a") if at_work else isinstance(answer, CallFailed)


def test_scripts_side_by_side_send_their_calls_together_and_end_with_the_first_error() -> None:
    ended = []

    def script(name: str, pauses: bool) -> Script[list[object]]:
        try:
            if pauses:
                yield Sleep(1.0)
            answers = yield [Call(name, Ping(), 1.0)] * len(name)
            if "error" in answers:
                raise ValueError(name)
            return list(answers)
        finally:
            ended.append(name)

    together = side_by_side([script("a", False), script("b", True), script("cc", False)])
    assert next(together) == [Call(name, Ping(), 1.0) for name in ("a", "cc", "cc")]
    assert together.send([1, 2, 3]) == Sleep(1.0)
    together.send(0.0)
    with pytest.raises(StopIteration) as stop:
        together.send([4])
    assert stop.value.value == [[1], [4], [2, 3]]
    together = side_by_side([script("d", False), script("e", True)])
    next(together)
    with pytest.raises(ValueError, match="d"):
        together.send(["error"])
    assert ended[-2:] == ["d", "e"]
