"""Slow storage nodes in virtual time, like a cluster that shares its machines with many busy programs.

A node has one thread: it answers requests in order, and each answer takes time, even if its caller has timed out. So
retrying too early makes a node slower, as in a real cluster.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence

from simulation.environment.loop import WORLD, SimLoop
from timetier.cluster.infra.transports.base import CallError, Then
from timetier.cluster.model.messages import (
    AskSame,
    AskVersions,
    Check,
    Message,
    Ping,
    Pong,
    ReadItems,
    ReadPages,
    decode,
    encode,
)
from timetier.cluster.model.placement.address import Address
from timetier.cluster.nodes.cache.service import CacheService

from fakes.storage_model import ModelGroup, topology

COSTS_US = {Check: 50.0, AskVersions: 3.0, AskSame: 0.3}
"""Time per timeline of a request, on a fast machine."""
MESSAGE_US = 50.0  # fixed cost of a message
BYTE_US = 0.003  # to read, send and receive one byte of an answer


class SlowNodes:
    """Implements `Transport`: it reaches the storage nodes of a `ModelGroup`, which are `times` slower than usual.

    `asked`: number of timelines requested, by kind of request. `silent`: nodes that do not answer. `busy_s`: total
    working time of all nodes.
    """

    def __init__(self, world: ModelGroup, loop: SimLoop, times: float) -> None:
        self.times = times
        self.asked: Counter[type[Message]] = Counter()
        self.silent: set[str] = set()
        self.busy_s = 0.0
        self._world = world
        self._loop = loop
        self._queues: dict[str, deque[tuple[Message, int, Callable[[Message], None]]]] = {}

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Not supported: scripts are driven by `begin`."""
        raise NotImplementedError

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Queue a message at a node."""
        is_open = True

        def end(outcome: Message | Exception) -> None:
            nonlocal is_open
            if is_open:
                is_open = False
                timer.cancel()
                then(outcome)

        timer = self._loop.call_later(timeout_s, lambda: end(CallError(f"no answer from {node}", sent=True)))
        timelines = len(getattr(message, "timelines", ())) or len(getattr(message, "versions", b"")) // 8
        self.asked[type(message)] += timelines or 1
        if node not in self.silent:
            self._queues.setdefault(node, deque()).append((message, timelines, end))
            if len(self._queues[node]) == 1:
                self._work(node)

    def _work(self, node: str) -> None:
        """Process the next message in the queue of a node."""
        message, timelines, _ = self._queues[node][0]
        self._spend(MESSAGE_US + COSTS_US.get(type(message), 0.0) * timelines, lambda: self._answer(node))

    def _answer(self, node: str) -> None:
        message, _, end = self._queues[node][0]
        self._world.now = self._loop.time()
        replica = self._world.replicas[int(node.rpartition("-")[2])]
        frame = encode(Pong() if isinstance(message, Ping) else self._world.answer(replica, decode(encode(message))))

        def sent() -> None:
            end(decode(frame))
            self._queues[node].popleft()
            if self._queues[node]:
                self._work(node)

        self._spend(BYTE_US * len(frame), sent)

    def _spend(self, cost_us: float, then: Callable[[], None]) -> None:
        cost_s = self.times * cost_us / 1e6
        self.busy_s += cost_s
        self._loop.call_later(cost_s, then, context=WORLD)

    def send(self, node: str, message: Message) -> bool:
        """Return False: one-way messages are not supported."""
        return False

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Do nothing: the nodes are fixed."""

    async def close(self) -> None:
        """Do nothing."""


class SlowTier:
    """A cache node in front of slow storage nodes. `errors`: exceptions in its event loop."""

    def __init__(self, times: float, *, budget_bytes: int = 64 << 20, seed: int = 0) -> None:
        self.errors: list[BaseException] = []
        self.loop = SimLoop(lambda _, error: self.errors.append(error))  # type: ignore[abstract]  # sockets
        self.world = ModelGroup(seed)
        self.nodes = SlowNodes(self.world, self.loop, times)
        self.cache = CacheService(
            "cache-0-0",
            0,
            topology(),
            self.nodes,
            budget_bytes=budget_bytes,
            page_items=64,
            clock=self.loop.time,
            seed=seed,
        )

    def read(self, messages: Sequence[ReadItems | ReadPages], limit_s: float) -> tuple[list[Message], float]:
        """Send messages at once; return their answers, and how long they took (virtual seconds)."""
        answers: dict[int, Message] = {}
        began = self.loop.time()

        def ask() -> None:
            for number, message in enumerate(messages):

                def reply(answer: Message | Exception | None, number: int = number) -> None:
                    assert answer is not None and not isinstance(answer, Exception), answer
                    answers[number] = answer

                assert self.cache.begin(message, reply)

        self.loop.call_soon(ask)
        assert self.loop.run(lambda: len(answers) == len(messages) or bool(self.errors), limit_s), "no answer"
        assert not self.errors, self.errors
        return [answers[number] for number in range(len(messages))], self.loop.time() - began
