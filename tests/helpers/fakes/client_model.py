"""A small but faithful store for client tests: the nodes of one group, answering from one dict in memory.

It keeps the contract of `Write` and of all reads (request ids, seen versions, conditions, atomic entries)
over the memory transport, without the machinery behind it. So a test sees how the client handles answers, rejections
and time-outs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from support.client_settings import client_settings
from support.topologies import small_topology
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.model.keys import MIN_TIMESTAMP, item_key, split_item_key
from timetier.cluster.model.messages import (
    APPEND,
    CONFLICT,
    DELETE,
    MISPLACED,
    OK,
    STALE,
    WIPE,
    AskClock,
    ClockReading,
    FeedPart,
    FoundItems,
    Message,
    Pages,
    Ping,
    Pong,
    ReadFeed,
    ReadItems,
    ReadPages,
    ReadSpan,
    ReadSpans,
    SpanPart,
    SpanParts,
    Status,
    StatusRequest,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from timetier.cluster.model.placement.topology import TablePolicy, Topology
from timetier.cluster.model.timelines.packed_items import Item

from fakes.memory_network import MemoryNetwork

POLICY = TablePolicy(per_second=1_000_000, cold_after=10**12, window=10**10)
PATIENT = client_settings(timeout_s=120.0)  # for real services: calls may take long on a busy machine
REMEMBERED = 8  # number of entries whose request ids a timeline keeps


def make_topology(epoch: int = 1, *, groups: int = 1, caches: int = 1) -> Topology:
    """Return the topology of a small cluster with the table `moments`."""
    return small_topology(
        cluster_id="c1",
        namespace="test",
        epoch=epoch,
        buckets=1024,
        storage_groups=groups,
        cache_nodes=caches,
        tables={"moments": POLICY},
    )


class FixedSource:
    """A Router that returns `later` once it is set."""

    def __init__(self) -> None:
        self.later: Topology | None = None
        self.calls = 0
        self.failure: Exception | None = None

    async def fetch(self, known_epoch: int, timeout_s: float) -> Topology | None:
        self.calls += 1
        if self.failure is not None:
            raise self.failure
        try:
            async with asyncio.timeout(timeout_s):
                while self.later is None or self.later.epoch <= known_epoch:  # noqa: ASYNC110 (tests just set it)
                    await asyncio.sleep(0.001)
        except TimeoutError:
            return None
        return self.later


@dataclass
class _Timeline:
    version: int = 0
    items: dict[bytes, tuple[bytes, int, int]] = field(default_factory=dict)
    ids: dict[bytes, int] = field(default_factory=dict)
    appended: dict[bytes, list[bytes]] = field(default_factory=dict)  # keys, by request id


Fault = Callable[[str, Message], Awaitable[Message | None]]
"""Called with (node, message) before the node handles it: returns the answer, or None to let the node answer."""


class ModelStore:
    """All nodes of a cluster on a `MemoryNetwork`. `log`: (node, message) in order of arrival."""

    def __init__(self, topology: Topology) -> None:
        self.network = MemoryNetwork()
        self.timelines: dict[bytes, _Timeline] = {}
        self.log: list[tuple[str, Message]] = []
        self.fault: Fault | None = None
        self.epoch_needed = 0
        self.clock_us = 1_700_000_000_000_000
        for node in topology.node_names():
            self.network.register(node, self._door(node))

    def entries(self) -> int:
        """Return the number of entries in all timelines."""
        return sum(timeline.version for timeline in self.timelines.values())

    def _door(self, node: str) -> Callable[[Message], Awaitable[Message | None]]:
        async def handle(message: Message) -> Message | None:
            self.log.append((node, message))
            if self.fault is not None:
                answer = await self.fault(node, message)
                if answer is not None:
                    return answer
            return self.answer(message)

        return handle

    def answer(self, message: Message) -> Message:
        """Return the answer of a healthy node."""
        if isinstance(message, Write):
            return self._write(message)
        if isinstance(message, ReadPages):
            return self._pages(message)
        if isinstance(message, ReadItems):
            return self._items(message)
        if isinstance(message, ReadFeed):
            return self._feed(message)
        if isinstance(message, ReadSpan):
            return self._span(message)
        if isinstance(message, ReadSpans):
            columns = message.after, message.before, unpack_u32(message.limits), message.oldest, message.counted
            timeouts = [message.timeout_ms] * len(message.timelines)
            spans = zip(message.timelines, *columns, timeouts, strict=True)
            return SpanParts([self._span(ReadSpan(message.epoch, *span)) for span in spans])
        if isinstance(message, AskClock):
            return ClockReading(self.clock_us, self.clock_us, self.clock_us, 0, 0)
        if isinstance(message, Ping):
            return Pong()
        assert isinstance(message, StatusRequest)
        return Status(b'{"state": "serving"}')

    def _write(self, message: Write) -> Written:
        outcomes, versions, low = bytearray(), [], 0
        columns = zip(unpack_i64(message.seen), unpack_i64(message.if_version), unpack_u32(message.counts), strict=True)
        for key, request_id, (seen, if_version, count) in zip(
            message.timelines, message.request_ids, columns, strict=True
        ):
            rows = slice(low, low + count)
            low += count
            timeline = self.timelines.setdefault(key, _Timeline())
            if message.epoch < self.epoch_needed:
                outcome, version = MISPLACED, 0
            elif request_id in timeline.ids and timeline.ids[request_id] > timeline.version - REMEMBERED:
                outcome, version = OK, timeline.ids[request_id]
            elif timeline.version - seen > REMEMBERED:
                outcome, version = STALE, timeline.version
            elif if_version not in (-1, timeline.version):
                outcome, version = CONFLICT, timeline.version
            else:
                outcome, version = OK, self._apply(timeline, request_id, message, rows)
            outcomes.append(outcome)
            versions.append(version)
        if APPEND not in message.kinds:
            return Written(bytes(outcomes), pack_i64(versions))
        names = zip(message.timelines, message.request_ids, strict=True)
        appended = [self.timelines[key].appended.get(name, []) for key, name in names]
        return Written(bytes(outcomes), pack_i64(versions), appended)

    def _apply(self, timeline: _Timeline, request_id: bytes, message: Write, rows: slice) -> int:
        timeline.version += 1
        self.clock_us += 1
        timeline.ids[request_id] = timeline.version
        for kind, key, value in zip(message.kinds[rows], message.keys[rows], message.values[rows], strict=True):
            if kind == WIPE:
                timeline.items.clear()
            elif kind == DELETE:
                timeline.items.pop(key, None)
            elif kind == APPEND:
                keys = timeline.appended.setdefault(request_id, [])
                keys.append(self._place(timeline, key, len(keys)))
                timeline.items[keys[-1]] = (value, timeline.version, self.clock_us)
            else:
                timeline.items[key] = (value, timeline.version, self.clock_us)
        return timeline.version

    def _place(self, timeline: _Timeline, time: bytes, place: int) -> bytes:
        """Return the key of an appended item, whose id is simpler than a real store's."""
        number = int.from_bytes(time, "big")
        timestamp = number + MIN_TIMESTAMP if len(time) == 8 else self.clock_us * number // 1_000_000
        return item_key(timestamp, b"~%09d.%04d" % (timeline.version, place))

    def _pages(self, message: ReadPages) -> Pages:
        pages: list[list[Item]] = []
        timeline_versions, more = [], bytearray()
        limits = unpack_u32(message.limits)
        for key, before, limit in zip(message.timelines, message.before, limits, strict=True):
            timeline = self.timelines.get(key, _Timeline())
            keys = sorted((k for k in timeline.items if not before or k < before), reverse=True)
            pages.append([_item(item_key, timeline.items[item_key]) for item_key in reversed(keys[:limit])])
            timeline_versions.append(timeline.version)
            more.append(len(keys) > limit)
        return Pages(bytes(len(pages)), pack_i64(timeline_versions), bytes(more), pages)

    def _feed(self, message: ReadFeed) -> FeedPart:
        failed = list(range(len(message.timelines))) if message.epoch < self.epoch_needed else []
        found = [
            (key, name[4:], place)
            for place, name in enumerate(message.timelines if not failed else [])
            for key in self.timelines.get(name, _Timeline()).items
            if not message.before or (key, name[4:]) < (message.before, message.name)
            if (key, name[4:]) > (message.after, message.after_name)
        ]
        newest = sorted(found, reverse=True)[: message.limit]
        items = [_item(key, self.timelines[message.timelines[place]].items[key]) for key, _, place in newest]
        places = pack_u32([place for _, _, place in newest])
        return FeedPart(places, items, len(found) > message.limit, pack_u32(failed), bytes([MISPLACED]) * len(failed))

    def _span(self, message: ReadSpan) -> SpanPart:
        if message.epoch < self.epoch_needed:
            return SpanPart(MISPLACED, -1, 0, b"", [])
        timeline = self.timelines.get(message.timeline, _Timeline())
        after, before = message.after, message.before
        keys = sorted(key for key in timeline.items if after <= key and (not before or key < before))
        part = keys[: message.limit] if message.oldest else keys[-message.limit :]
        end = b"" if len(part) == len(keys) else (part[-1] + b"\x00" if message.oldest else part[0])
        items = [] if message.counted else [_item(key, timeline.items[key]) for key in part]
        return SpanPart(OK, timeline.version, len(part), end, items)

    def _items(self, message: ReadItems) -> FoundItems:
        timelines = [self.timelines.get(key, _Timeline()) for key in message.timelines]
        items = [
            _item(key, timeline.items[key]) if key in timeline.items else None
            for timeline, key in zip(timelines, message.keys, strict=True)
        ]
        return FoundItems(bytes(len(items)), pack_i64([timeline.version for timeline in timelines]), items)


def _item(key: bytes, stored: tuple[bytes, int, int]) -> Item:
    timestamp, item_id = split_item_key(key)
    value, version, written_us = stored
    return Item(timestamp, value, item_id, version, written_us)


def open_store(fault: Fault | None = None) -> tuple[Store, ModelStore]:
    """Open a synchronous store, and return it with the model behind it, which runs on the store's thread."""
    models: list[ModelStore] = []

    async def connect() -> AsyncStore:
        model = ModelStore(make_topology())
        model.fault = fault
        models.append(model)
        return AsyncStore(model.network.transport("client"), make_topology(), FixedSource(), settings=client_settings())

    return Store.open(connect), models[0]
