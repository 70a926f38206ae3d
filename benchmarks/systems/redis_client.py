"""The client of Redis: redis-py, blocking for one caller at a time and for threads, and under asyncio.

Keys, and everything that is the same in every call, are prepared before the clock starts.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Mapping, Sequence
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

# Only the authors with the newest heads can be in a page, and only with items as new as the last of these heads.
_FEED = """#!lua flags=no-writes
local call, before, limit = redis.call, ARGV[2], tonumber(ARGV[3])
local heads, oldest = {}, '-inf'

local function keep(rows, row)  -- newest first, and at most `limit`; a row begins with its time
    local at = #rows + 1
    while at > 1 and rows[at - 1][1] < row[1] do at = at - 1 end
    table.insert(rows, at, row)
    rows[limit + 1] = nil
end

for owner in string.gmatch(ARGV[1], '%S+') do
    local head = call('ZREVRANGEBYSCORE', owner, before, oldest, 'WITHSCORES', 'LIMIT', '0', '1')
    if head[1] then
        keep(heads, {tonumber(head[2]), head[2], owner})
        if heads[limit] then oldest = heads[limit][2] end
    end
end

local rows, page = {}, {}
for _, head in ipairs(heads) do
    local items = call('ZREVRANGEBYSCORE', head[3], before, oldest, 'WITHSCORES', 'LIMIT', '0', ARGV[3])
    for at = 1, #items, 2 do keep(rows, {tonumber(items[at + 1]), items[at + 1], items[at]}) end
end
for at, row in ipairs(rows) do page[2 * at - 1], page[2 * at] = row[2], row[3] end
return page
"""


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

    def older_page(self, owner: str, limit: int, before: int) -> Any:
        return self._redis.zrevrangebyscore(owner, before - 1, "-inf", 0, limit)

    def values(self, answer: Any) -> list[bytes | None]:
        return answer or [None]

    def page_values(self, answer: Any) -> list[list[bytes]]:
        return [answer]


def _check_wait(acknowledged: int) -> None:
    if acknowledged < _REPLICAS_ACKNOWLEDGE:
        raise TimeoutError(f"Redis: no replica acknowledged the write within {_WAIT_MS} ms")


class RedisFeeds:
    """Feeds of timelines that are sorted sets: one call of a Lua script, which merges them inside Redis."""

    def __init__(self, clients: Sequence[Any], *, blocking: bool) -> None:
        """`clients`: of the primary, then of its replicas. They take turns, since a server merges on one core."""
        self._redis, self._replicas = clients[0], len(clients) - 1
        self._scripts = itertools.cycle([client.register_script(_FEED) for client in clients])
        self.blocking = blocking

    def write(self, owner: str, timestamp: int, value: bytes) -> Write:
        return owner, timestamp, value

    def put_many(self, writes: list[Write]) -> Any:
        """Write items whose values are distinct; return when the replicas, which serve feeds too, have them."""
        pipeline = self._redis.pipeline(transaction=False)
        for owner, timestamp, value in writes:
            pipeline.zadd(owner, {value: timestamp})
        pipeline.execute_command("WAIT", self._replicas, _WAIT_MS)
        return pipeline.execute()

    def feed(self, owners: list[str], before: int | None) -> Any:
        # One argument for all owners: redis-py takes longer to encode 200 of them than Lua to split it.
        answer = next(self._scripts)(args=[" ".join(owners), "+inf" if before is None else f"({before}", PAGE])
        return _rows(answer) if self.blocking else _rows_later(answer)


def _rows(answer: list[bytes]) -> list[Row]:
    return list(zip(map(int, answer[::2]), answer[1::2], strict=True))


async def _rows_later(answer: Awaitable[list[bytes]]) -> list[Row]:
    return _rows(await answer)


class RedisClient:
    """A client of the primary, and for feeds also of its replicas."""

    def __init__(self, where: dict[str, Any]) -> None:
        """Prepare the connections. `where`: arguments of redis-py's clients, for the primary."""
        self._where = where
        with redis.Redis(**where) as primary:
            state: Any = primary.info("replication")
        servers = [where, *({"port": state[f"slave{number}"]["port"]} for number in range(state["connected_slaves"]))]
        self._blocking = [redis.Redis(**server, max_connections=_CONNECTIONS) for server in servers]
        self._async = [redis.asyncio.Redis(**server, max_connections=_CONNECTIONS) for server in servers]
        self.apis: Mapping[str, Subject] = {
            "threads": BlockingRedis(self._blocking[0]),
            "asyncio": AsyncRedis(self._async[0]),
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
        for blocking, asynchronous in zip(self._blocking, self._async, strict=True):
            blocking.close()
            await asynchronous.aclose()
