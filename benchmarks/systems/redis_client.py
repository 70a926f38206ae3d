"""The client of Redis: redis-py, blocking for one caller at a time and for threads, and under asyncio.

Keys, and everything that is the same in every call, are prepared before the clock starts.
"""

from __future__ import annotations

import heapq
import itertools
import operator
from collections.abc import Mapping
from typing import Any

import redis
import redis.asyncio
from timetier.jobs.bench.data import Dataset, Key, Write
from timetier.jobs.bench.workloads import PAGE, Subject

from .feeds import FeedSubject, Row

_REPLICAS_ACKNOWLEDGE = 1
_WAIT_MS = 5_000
_CONNECTIONS = 64
_AT_ONCE = 2_000  # items loaded by one call


class _RedisApi:
    """Common part of the blocking and the asyncio client. Items are strings, timelines are sorted sets of values.

    `connections`: maximum calls of the client in flight; it rejects more.
    """

    connections = _CONNECTIONS

    def key(self, owner: str, timestamp: int) -> str:
        return f"{owner}:{timestamp}"

    def write(self, owner: str, timestamp: int, value: bytes) -> tuple[str, bytes]:
        return f"{owner}:{timestamp}", value

    def values(self, answer: Any) -> list[bytes | None]:
        return answer if isinstance(answer, list) else [answer]

    def page_values(self, answer: Any) -> list[list[bytes]]:
        return answer if answer and isinstance(answer[0], list) else [answer]


class BlockingRedis(_RedisApi):
    blocking = True

    def __init__(self, client: redis.Redis) -> None:
        self._redis = client
        self.get, self.get_many = self._redis.get, self._redis.mget

    def put(self, write: tuple[str, bytes]) -> None:
        with self._redis.pipeline(transaction=False) as pipeline:
            pipeline.set(*write)
            pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
            _check_wait(pipeline.execute()[1])

    def put_many(self, writes: list[tuple[str, bytes]]) -> None:
        with self._redis.pipeline(transaction=False) as pipeline:
            pipeline.mset(dict(writes))
            pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
            _check_wait(pipeline.execute()[1])

    def append(self, write: Write) -> None:
        """Add an item to the sorted set of its owner."""
        with self._redis.pipeline(transaction=False) as pipeline:
            pipeline.zadd(write[0], {write[2]: write[1]})
            pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
            _check_wait(pipeline.execute()[1])

    def page(self, owner: str, limit: int) -> Any:
        return self._redis.zrange(owner, 0, limit - 1, desc=True)

    def pages(self, owners: list[str], limit: int) -> Any:
        with self._redis.pipeline(transaction=False) as pipeline:
            for owner in owners:
                pipeline.zrange(owner, 0, limit - 1, desc=True)
            return pipeline.execute()


class AsyncRedis(_RedisApi):
    blocking = False

    def __init__(self, client: redis.asyncio.Redis) -> None:
        self._redis = client
        self.get, self.get_many = self._redis.get, self._redis.mget

    async def put(self, write: tuple[str, bytes]) -> None:
        async with self._redis.pipeline(transaction=False) as pipeline:
            pipeline.set(*write)
            pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
            _check_wait((await pipeline.execute())[1])

    async def put_many(self, writes: list[tuple[str, bytes]]) -> None:
        async with self._redis.pipeline(transaction=False) as pipeline:
            pipeline.mset(dict(writes))
            pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
            _check_wait((await pipeline.execute())[1])

    async def append(self, write: Write) -> None:
        async with self._redis.pipeline(transaction=False) as pipeline:
            pipeline.zadd(write[0], {write[2]: write[1]})
            pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
            _check_wait((await pipeline.execute())[1])

    async def page(self, owner: str, limit: int) -> Any:
        return await self._redis.zrange(owner, 0, limit - 1, desc=True)

    async def pages(self, owners: list[str], limit: int) -> Any:
        async with self._redis.pipeline(transaction=False) as pipeline:
            for owner in owners:
                pipeline.zrange(owner, 0, limit - 1, desc=True)
            return await pipeline.execute()


class RedisTimelines:
    """Single reads and writes of items that are only in the sorted set of their owner, which halves their memory."""

    def __init__(self, api: Any) -> None:
        """`api`: a `BlockingRedis` or an `AsyncRedis`."""
        self._redis = api._redis
        self.blocking, self.put, self.page = api.blocking, api.append, api.page

    def key(self, owner: str, timestamp: int) -> Key:
        return owner, timestamp

    def write(self, owner: str, timestamp: int, value: bytes) -> Write:
        return owner, timestamp, value

    def get(self, key: Key) -> Any:
        return self._redis.zrangebyscore(key[0], key[1], key[1])

    def values(self, answer: Any) -> list[bytes | None]:
        return answer or [None]

    def page_values(self, answer: Any) -> list[list[bytes]]:
        return [answer]


def _check_wait(acknowledged: int) -> None:
    if acknowledged < _REPLICAS_ACKNOWLEDGE:
        raise TimeoutError(f"Redis: no replica acknowledged the write within {_WAIT_MS} ms")


class RedisFeeds:
    """Feeds of timelines that are sorted sets: a command for each author, all in one pipeline; the client merges."""

    def __init__(self, client: Any, *, blocking: bool) -> None:
        self._redis = client
        self.blocking = blocking

    def write(self, owner: str, timestamp: int, value: bytes) -> Write:
        return owner, timestamp, value

    def put_many(self, writes: list[Write]) -> Any:
        """Write items whose values are distinct; return when a replica has them, too."""
        pipeline = self._redis.pipeline(transaction=False)
        for owner, timestamp, value in writes:
            pipeline.zadd(owner, {value: timestamp})
        pipeline.execute_command("WAIT", _REPLICAS_ACKNOWLEDGE, _WAIT_MS)
        return pipeline.execute()

    def feed(self, owners: list[str], before: int | None) -> Any:
        pipeline = self._redis.pipeline(transaction=False)
        for owner in owners:
            if before is None:
                pipeline.zrange(owner, 0, PAGE - 1, desc=True, withscores=True)
            else:
                pipeline.zrange(
                    owner, f"({before}", "-inf", desc=True, byscore=True, offset=0, num=PAGE, withscores=True
                )
        return _merged(pipeline.execute()) if self.blocking else self._merge_later(pipeline)

    async def _merge_later(self, pipeline: Any) -> list[Row]:
        return _merged(await pipeline.execute())


def _merged(pages: list[list[tuple[bytes, float]]]) -> list[Row]:
    newest = heapq.nlargest(PAGE, itertools.chain.from_iterable(pages), key=operator.itemgetter(1))
    return [(int(score), value) for value, score in newest]


class RedisClient:
    """A client of the primary."""

    def __init__(self, where: dict[str, Any]) -> None:
        """Prepare the connections. `where`: arguments of redis-py's clients."""
        self._where = where
        self._blocking = redis.Redis(**where, max_connections=_CONNECTIONS)
        self._async = redis.asyncio.Redis(**where, max_connections=_CONNECTIONS)
        self.apis: Mapping[str, Subject] = {
            "threads": BlockingRedis(self._blocking),
            "asyncio": AsyncRedis(self._async),
        }
        self.feeds: Mapping[str, FeedSubject] = {
            "threads": RedisFeeds(self._blocking, blocking=True),
            "asyncio": RedisFeeds(self._async, blocking=False),
        }
        self.info: dict[str, Any] = {}

    async def prepare_pages(self, items: Dataset | None) -> None:
        """Load the items once more, as sorted sets."""
        for batch in items.loads(_AT_ONCE) if items is not None else ():
            self.feeds["threads"].put_many(batch)

    def load_dump(self) -> None:
        """Have the primary read its dump, which takes seconds where replicating and logging the data takes minutes."""
        with redis.Redis(**self._where, socket_timeout=None) as patient:
            patient.execute_command("DEBUG", "RELOAD", "NOSAVE")

    async def close(self) -> None:
        self._blocking.close()
        await self._async.aclose()
