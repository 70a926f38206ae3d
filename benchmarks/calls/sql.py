"""The calls of a `Table` that PostgreSQL has too, each as one statement. So the same cases run on both."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

from .data import HOT, SUNK, Row

_NEWEST = (1 << 63) - 1
_DAY_US = 86_400_000_000
_PAGE_ITEMS = 1_000
_UPSERT = "ON CONFLICT (owner, at) DO UPDATE SET value = excluded.value"
_KEYS = "unnest(%s::text[], %s::bigint[]) AS wanted (owner, at)"
_NEWEST_OF_EACH = f"""{_KEYS}, LATERAL (
    SELECT items.at, items.value FROM {{table}} AS items
    WHERE items.owner = wanted.owner AND items.at < wanted.at AND items.at >= %s
    ORDER BY items.at DESC LIMIT %s
) AS newest"""
_FEED = """
    SELECT owner, at, value FROM {table} JOIN (
        SELECT newest.owner, newest.at FROM unnest(%s::text[]) AS author (owner), LATERAL (
            SELECT owner, at FROM {table} WHERE owner = author.owner ORDER BY at DESC LIMIT %s
        ) AS newest ORDER BY newest.at DESC LIMIT %s
    ) AS feed USING (owner, at) ORDER BY at DESC
"""


class SqlStore:
    """A connection of psycopg. There are no tiers: the table `SUNK` is `HOT`."""

    def __init__(self, address: str) -> None:
        import psycopg

        self._connection = psycopg.connect(address, autocommit=True, prepare_threshold=0)

    def table(self, name: str, values: str = "bytes") -> SqlTable:
        return SqlTable(self._connection.cursor(binary=True), HOT if name == SUNK else name)

    def create(self, name: str, rows: Sequence[Row], kind: str = "bytea") -> None:
        self._connection.execute(f"CREATE TABLE {name} (owner text, at bigint, value {kind}, PRIMARY KEY (owner, at))")
        self.table(name).write(rows, kind)
        self._connection.execute(f"VACUUM ANALYZE {name}")

    def close(self) -> None:
        self._connection.close()


class SqlTable:
    """Reads return rows, and writes nothing."""

    def __init__(self, cursor: Any, name: str) -> None:
        self._cursor = cursor
        self._name = name

    def _run(self, query: str, *values: object) -> list[Any]:
        cursor = self._cursor.execute(query.format(table=self._name), values)
        rows: list[Any] = cursor.fetchall() if cursor.description else []
        return rows

    def get(self, owner: str, at: int) -> list[Any]:
        return self._run("SELECT value FROM {table} WHERE owner = %s AND at = %s", owner, at)

    def get_many(self, keys: Sequence[tuple[str, int]]) -> list[Any]:
        return self._run(f"SELECT value FROM {_KEYS} LEFT JOIN {{table}} USING (owner, at)", *_columns(keys))

    def timeline(self, owner: str, *, limit: int, since: int = 0, before: int = _NEWEST) -> list[Any]:
        query = "SELECT at, value FROM {table} WHERE owner = %s AND at >= %s AND at < %s ORDER BY at DESC LIMIT %s"
        return self._run(query, owner, since, before, limit)

    def iterate(self, owner: str, *, since: int) -> Iterator[Any]:
        before = _NEWEST
        while before:
            rows = self.timeline(owner, limit=_PAGE_ITEMS, since=since, before=before)
            yield from rows
            before = rows[-1][0] if len(rows) == _PAGE_ITEMS else 0

    def count(self, owner: str, *, since: int = 0, limit: int | None = None) -> list[Any]:
        rows = "FROM {table} WHERE owner = %s AND at >= %s"
        if limit is None:
            return self._run(f"SELECT count(*) {rows}", owner, since)
        return self._run(f"SELECT count(*) FROM (SELECT {rows} LIMIT %s) AS counted", owner, since, limit)

    def aggregate(self, owners: str | list[str], *, every: str = "", since: int = 0, fields: Sequence[str] = ()) -> Any:
        """`every`: "day", or nothing."""
        numbers = [f"(value -> '{field}')::numeric" for field in fields]
        figures = [f", count({x}), min({x}), max({x}), sum({x}), (array_agg({x} ORDER BY at DESC))[1]" for x in numbers]
        return self._run(
            f"SELECT owner, at / {_DAY_US if every else _NEWEST}, count(*){''.join(figures)} FROM {{table}} "
            "WHERE owner = ANY(%s) AND at >= %s GROUP BY 1, 2 ORDER BY 1, 2",
            [owners] if isinstance(owners, str) else owners,
            since,
        )

    def timelines(self, owners: list[str], *, limit: int = 20, since: int = 0, before: list[int] | None = None) -> Any:
        bounds = before or [_NEWEST] * len(owners)
        return self._run(f"SELECT wanted.owner, newest.* FROM {_NEWEST_OF_EACH}", owners, bounds, since, limit)

    def feed(self, owners: list[str], *, limit: int = 20) -> list[Any]:
        return self._run(_FEED, owners, limit, limit)

    def owners(self, *, limit: int) -> list[Any]:
        return self._run("SELECT owner, max(at), count(*) FROM {table} GROUP BY owner ORDER BY owner LIMIT %s", limit)

    def put(self, owner: str, at: int, value: bytes) -> None:
        self._run(f"INSERT INTO {{table}} VALUES (%s, %s, %b) {_UPSERT}", owner, at, value)

    def put_many(self, rows: Sequence[Row]) -> None:
        columns = "unnest(%b::text[], %b::bigint[], %b::bytea[])"
        self._run(f"INSERT INTO {{table}} SELECT * FROM {columns} {_UPSERT}", *_columns(rows))

    def write(self, rows: Sequence[Row], kind: str = "bytea") -> None:
        with self._cursor.copy(f"COPY {self._name} FROM STDIN (FORMAT BINARY)") as copy:
            copy.set_types(["text", "bigint", kind])
            for row in rows:
                copy.write_row(row)

    def append(self, owner: str, value: bytes) -> None:
        self.put(owner, time.time_ns() // 1_000, value)

    def append_many(self, items: Sequence[tuple[str, bytes]]) -> None:
        self.put_many([(owner, at, value) for at, (owner, value) in enumerate(items, time.time_ns() // 1_000)])

    def delete(self, owner: str, at: int) -> None:
        self._run("DELETE FROM {table} WHERE owner = %s AND at = %s", owner, at)

    def pop(self, owner: str, at: int) -> list[Any]:
        return self._run("DELETE FROM {table} WHERE owner = %s AND at = %s RETURNING value", owner, at)

    def delete_many(self, keys: Sequence[tuple[str, int]]) -> None:
        self._run(f"DELETE FROM {{table}} WHERE (owner, at) IN (SELECT * FROM {_KEYS})", *_columns(keys))

    def delete_timeline(self, owner: str) -> None:
        self._run("DELETE FROM {table} WHERE owner = %s", owner)

    def delete_range(self, owner: str, *, since: int) -> None:
        self._run("DELETE FROM {table} WHERE owner = %s AND at >= %s", owner, since)


def _columns(rows: Sequence[tuple[Any, ...]]) -> list[list[Any]]:
    return [list(column) for column in zip(*rows, strict=True)]
