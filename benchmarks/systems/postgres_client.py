"""The client of PostgreSQL: asyncpg, for feeds, and for single calls on timelines that are larger than memory."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

import asyncpg
from timetier.jobs.bench.data import Dataset, Key, Write
from timetier.jobs.bench.workloads import PAGE, Subject

from .feeds import FeedSubject, Row

_CONNECTIONS = 64
_MOST_TIMESTAMP = (1 << 63) - 1
_TABLE = "CREATE TABLE items (owner text, timestamp bigint, value bytea, PRIMARY KEY (owner, timestamp))"
_FEED = """
    SELECT timestamp, value FROM items JOIN (
        SELECT newest.owner, newest.timestamp FROM unnest($1::text[]) AS author (owner), LATERAL (
            SELECT owner, timestamp FROM items WHERE owner = author.owner AND timestamp < $2
            ORDER BY timestamp DESC LIMIT $3
        ) AS newest ORDER BY newest.timestamp DESC LIMIT $3
    ) AS feed USING (owner, timestamp) ORDER BY timestamp DESC
"""

# With the values in the index, a page lies in one or two blocks. In the table, each of its items has another block.
_COVERING_INDEX = "CREATE UNIQUE INDEX newest_first ON items (owner, timestamp DESC) INCLUDE (value)"
_GET = "SELECT value FROM items WHERE owner = $1 AND timestamp = $2"
_PAGE = "SELECT value, timestamp FROM items WHERE owner = $1 ORDER BY timestamp DESC LIMIT $2"
_OLDER = "SELECT value, timestamp FROM items WHERE owner = $1 AND timestamp < $3 ORDER BY timestamp DESC LIMIT $2"
_PUT = "INSERT INTO items VALUES ($1, $2, $3) ON CONFLICT (owner, timestamp) DO UPDATE SET value = excluded.value"


class PostgresFeeds:
    """Timelines in one table with an index on owner and time. A feed is one query, which reads 20 values."""

    blocking = False

    def __init__(self, pool: Any) -> None:
        self._pool = pool

    def write(self, owner: str, timestamp: int, value: bytes) -> Write:
        return owner, timestamp, value

    async def put_many(self, writes: list[Write]) -> None:
        await self._pool.copy_records_to_table("items", records=writes)

    async def feed(self, owners: list[str], before: int | None) -> list[Row]:
        bound = _MOST_TIMESTAMP if before is None else before
        return [(row[0], row[1]) for row in await self._pool.fetch(_FEED, owners, bound, PAGE)]


class PostgresClient:
    """A client with a connection for each concurrent caller."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self.apis: Mapping[str, Subject] = {}
        self.feeds: Mapping[str, FeedSubject] = {"asyncio": PostgresFeeds(pool)}
        self.info: dict[str, Any] = {}

    @classmethod
    async def open(cls, where: dict[str, Any]) -> PostgresClient:
        """Open all connections, whose processes are then measured, and create the table.

        `where`: arguments of asyncpg.
        """
        pool = await asyncpg.create_pool(
            **where, min_size=_CONNECTIONS, max_size=_CONNECTIONS, max_inactive_connection_lifetime=0
        )
        await pool.execute(_TABLE)
        return cls(pool)

    async def prepare_pages(self, items: Dataset | None) -> None:
        """Let queries read timestamps from the index alone, and the planner know the table."""
        await self._pool.execute("VACUUM ANALYZE items")

    async def close(self) -> None:
        await self._pool.close()


async def load_timelines(where: dict[str, Any], items: Iterable[Write]) -> None:
    """Create the table of `PostgresTimelines`. Its index is built last, so it is as dense as an index can be kept."""
    connection = await asyncpg.connect(**where)
    try:
        async with connection.transaction():
            await connection.execute("CREATE TABLE items (owner text NOT NULL, timestamp bigint NOT NULL, value bytea)")
            await connection.copy_records_to_table("items", records=items)
            await connection.execute(_COVERING_INDEX)
        await connection.execute("VACUUM (FREEZE, ANALYZE) items")  # else reads would visit the table, too
        await connection.execute("CHECKPOINT")
    finally:
        await connection.close()


class PostgresTimelines:
    """Single reads and writes, as prepared statements on a pool of connections.

    The pool is a queue: that of asyncpg resets a connection after each use, which takes a second round trip.
    """

    blocking = False

    def __init__(self, connections: Iterable[Any]) -> None:
        self._idle: asyncio.LifoQueue[Any] = asyncio.LifoQueue()
        for connection in connections:
            self._idle.put_nowait(connection)

    def key(self, owner: str, timestamp: int) -> Key:
        return owner, timestamp

    def write(self, owner: str, timestamp: int, value: bytes) -> Write:
        return owner, timestamp, value

    def get(self, key: Key) -> Any:
        return self._fetch(_GET, *key)

    def put(self, write: Write) -> Any:
        return self._fetch(_PUT, *write)

    def page(self, owner: str, limit: int) -> Any:
        return self._fetch(_PAGE, owner, limit)

    def older_page(self, owner: str, limit: int, before: int) -> Any:
        return self._fetch(_OLDER, owner, limit, before)

    def values(self, answer: Any) -> list[bytes | None]:
        return [row[0] for row in answer] or [None]

    def page_values(self, answer: Any) -> list[list[bytes]]:
        return [[row[0] for row in answer]]

    async def reads_only_the_index(self) -> bool:
        """Return whether the plans for an item and for a page do without the table, and without sorting."""
        plans = [await self._fetch(f"EXPLAIN {query}", "", PAGE) for query in (_GET, _PAGE)]
        return all("Index Only Scan" in text and "Sort" not in text for text in map(str, plans))

    async def _fetch(self, query: str, *arguments: Any) -> Any:
        connection = await self._idle.get()
        try:
            return await connection.fetch(query, *arguments)
        finally:
            self._idle.put_nowait(connection)
