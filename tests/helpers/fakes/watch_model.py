"""The client's model store (`client_model.py`) with support for watches; every node is always current."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from timetier.cluster.errors import TimeTierError
from timetier.cluster.model.messages import (
    NOT_WATCHED,
    OK,
    STALE,
    AskEntries,
    FoundEntries,
    Message,
    TimelineChanges,
    WatchChanges,
    WatchedChanges,
    WatchedEntry,
    Write,
    unpack_i64,
)
from timetier.cluster.model.placement.topology import Topology

from fakes.client_model import ModelStore, _Timeline


class WatchModel(ModelStore):
    """`floors`: by timeline, the version after which its log begins. `waiting`: requests that wait, by node.

    `refusals`: what a node answers to watchers instead.
    """

    def __init__(self, topology: Topology) -> None:
        self.logs: dict[bytes, list[WatchedEntry]] = {}
        self.floors: dict[bytes, int] = {}
        self.waiting: dict[str, int] = {}
        self.refusals: dict[str, TimeTierError] = {}
        self._told: dict[tuple[str, bytes], dict[bytes, int]] = {}
        self._turns: dict[tuple[str, bytes], int] = {}
        self._pulse = asyncio.Event()
        super().__init__(topology)

    def _door(self, node: str) -> Callable[[Message], Awaitable[Message | None]]:
        others = super()._door(node)

        async def handle(message: Message) -> Message | None:
            if isinstance(message, AskEntries):  # without a summary, so a watch beyond the log restarts
                return FoundEntries([TimelineChanges(key, STALE, self.floors[key], []) for key in message.timelines])
            if not isinstance(message, WatchChanges):
                return await others(message)
            self.log.append((node, message))
            if node in self.refusals:
                raise self.refusals[node]
            self.waiting[node] = self.waiting.get(node, 0) + 1
            try:
                return await self._follow(node, message)
            finally:
                self.waiting[node] -= 1

        return handle

    async def _follow(self, node: str, message: WatchChanges) -> WatchedChanges:
        name = (node, message.watcher)
        if message.begins:
            self._told[name] = {}
        if name not in self._told:
            return WatchedChanges([], is_known=False)
        told = self._told[name]
        for key, version in zip(message.timelines, unpack_i64(message.versions), strict=True):
            told.pop(key, None)
            if version != NOT_WATCHED:
                told[key] = version
        turn = self._turns[name] = self._turns.get(name, 0) + 1
        self._wake()
        try:
            async with asyncio.timeout(message.timeout_ms / 1_000):
                while self._turns[name] == turn:
                    if news := self._news(told):
                        return WatchedChanges(news)
                    await self._pulse.wait()
        except TimeoutError:
            pass
        return WatchedChanges([])

    def _wake(self) -> None:
        pulse, self._pulse = self._pulse, asyncio.Event()
        pulse.set()

    def _news(self, told: dict[bytes, int]) -> list[TimelineChanges]:
        news = []
        for key, version in list(told.items()):
            log, floor = self.logs.get(key, []), self.floors.get(key, 0)
            if version < floor:
                news.append(TimelineChanges(key, STALE, floor, []))
                del told[key]
            elif version < len(log):
                news.append(TimelineChanges(key, OK, len(log), log[version:]))
                told[key] = len(log)
        return news

    def _apply(self, timeline: _Timeline, request_id: bytes, message: Write, rows: slice) -> int:
        version = super()._apply(timeline, request_id, message, rows)
        key = next(key for key, one in self.timelines.items() if one is timeline)
        columns = message.kinds[rows], message.keys[rows], message.values[rows]
        self.logs.setdefault(key, []).append(WatchedEntry(version, self.clock_us, *columns))
        self._wake()
        return version
