"""The calls of a chat, in TimeTier and in SQL, and the servers that they need. All but `tls` use Unix sockets."""

from __future__ import annotations

import contextlib
import os
import pickle
import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec
import timetier
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.model.config.model import Config

from ..harness.nodes import NodeProcesses, open_store
from . import over_tls

PAGE_ITEMS = 20
_CACHE_MB = 2  # small and full, as the cache is after some weeks
_SETTINGS = {"tables": {"chat": {}}, "cache": {"budget_mb": _CACHE_MB}}
_NEWEST = 1 << 62

Message = dict[str, Any]
Row = Sequence[Any]
"""An item that was read: it begins with its timestamp and its message."""


class Client(Protocol):
    """One connection to a system."""

    def load(self, rows: list[tuple[str, int, Message]]) -> None: ...

    def finish_loading(self) -> None: ...

    def append(self, room: str, message: Message) -> int:
        """Return the new item's timestamp."""

    def get(self, room: str, timestamp: int) -> Message: ...

    def page(self, room: str, before: Any = None) -> tuple[Sequence[Row], Any]:
        """Return the newest items, and `before` for the next page."""

    def iterate(self, room: str) -> Iterator[Row]: ...

    def close(self) -> None: ...


class System(NamedTuple):
    """A system that runs. `server_pids`: returns those of its servers at present."""

    connect: Callable[[], Client]
    server_pids: Callable[[], list[int]] = list


class TimeTier:
    """A `Client` with a `store` and a `table`, for the calls that are measured without SQL beside them."""

    def __init__(self, store: timetier.Store) -> None:
        self.store = store
        self.table: timetier.Table[Any] = store.table("chat", values="json")

    def load(self, rows: list[tuple[str, int, Message]]) -> None:
        self.table.put_many(rows)

    def finish_loading(self) -> None:
        """Do nothing: there are no statistics to gather."""

    def append(self, room: str, message: Message) -> int:
        return self.table.append(room, message).timestamp

    def get(self, room: str, timestamp: int) -> Message:
        item = self.table.get(room, timestamp)
        return {} if item is None else item.value

    def page(self, room: str, before: Any = None) -> tuple[Sequence[Row], Any]:
        page = self.table.timeline(room, limit=PAGE_ITEMS, before=before)
        return page.items, page.next

    def iterate(self, room: str) -> Iterator[Row]:
        return self.table.iterate(room)

    def close(self) -> None:
        self.store.close()


class _Sql:
    """Prepared statements, each a transaction. JSON is text, and is decoded by msgspec, as TimeTier's is."""

    def __init__(self, connection: Any, placeholder: str, analyze: str) -> None:
        self._connection = connection
        self._cursor = connection.cursor()
        self._placeholder = placeholder
        self._analyze = analyze

    def _run(self, query: str, *values: object) -> Any:
        return self._cursor.execute(query.replace("?", self._placeholder), values)

    def load(self, rows: list[tuple[str, int, Message]]) -> None:
        self._run("CREATE TABLE IF NOT EXISTS chat (room text, at bigint, value text)")
        self._run("CREATE INDEX IF NOT EXISTS by_time ON chat (room, at)")
        values = [value for room, at, message in rows for value in (room, at, _text_of(message))]
        self._run("INSERT INTO chat VALUES " + ",".join(["(?, ?, ?)"] * len(rows)), *values)

    def finish_loading(self) -> None:
        self._run(self._analyze)

    def append(self, room: str, message: Message) -> int:
        timestamp = time.time_ns() // 1_000
        self._run("INSERT INTO chat VALUES (?, ?, ?)", room, timestamp, _text_of(message))
        return timestamp

    def get(self, room: str, timestamp: int) -> Message:
        ((text,),) = self._run("SELECT value FROM chat WHERE room = ? AND at = ?", room, timestamp).fetchall()
        message: Message = msgspec.json.decode(text)
        return message

    def page(self, room: str, before: Any = None, limit: int = PAGE_ITEMS) -> tuple[Sequence[Row], Any]:
        query = f"SELECT at, value FROM chat WHERE room = ? AND at < ? ORDER BY at DESC LIMIT {limit}"
        rows = [(at, msgspec.json.decode(text)) for at, text in self._run(query, room, before or _NEWEST).fetchall()]
        return rows, rows[-1][0] if len(rows) == limit else None

    def iterate(self, room: str) -> Iterator[Row]:
        before = _NEWEST
        while before:
            rows, before = self.page(room, before, limit=1_000)
            yield from rows

    def close(self) -> None:
        self._connection.close()


def _text_of(message: Message) -> str:
    return msgspec.json.encode(message).decode()


def _cluster(
    connect: Callable[[Path], timetier.Store], folder: Path, stack: contextlib.ExitStack, prefix: Sequence[str] = ()
) -> System:
    """Three replicas and a cache node, without Ray."""
    nodes = stack.enter_context(NodeProcesses(folder, _config(folder), tiers=["storage", "cache"], prefix=prefix))
    return System(lambda: TimeTier(connect(folder)), lambda: list(nodes.pids.values()))


def _config(folder: Path) -> Config:
    return Config.model_validate({"data_dir": folder, **_SETTINGS})


def _connect(folder: Path, open_async: Callable[[Path, Config], AsyncStore] = open_store) -> timetier.Store:
    async def connect() -> AsyncStore:
        store = open_async(folder, _config(folder))
        vars(store)["place"] = partial(_connect_shared, folder)  # what `timetier.connect()` provides for pickles
        return store

    return timetier.Store.open(connect)


def _connect_shared(folder: Path) -> timetier.Store:
    return timetier.Store.sharing(_connect(folder))


def _unpickle(folder: Path) -> timetier.Store:
    with _connect(folder) as store:
        unpickled: timetier.Store = pickle.loads(pickle.dumps(store))
    return unpickled


def _tls(folder: Path, stack: contextlib.ExitStack) -> System:
    over_tls.make_certificate(folder)
    return _cluster(partial(_connect, open_async=over_tls.open_store), folder, stack, over_tls.PREFIX)


def _local(folder: Path, stack: contextlib.ExitStack) -> System:
    """`timetier.local()`. Its nodes run in a helper process, which leaves a claim; in release 0.6, in a caller."""
    data = folder / "data"
    return System(
        lambda: TimeTier(timetier.local(data, config=_SETTINGS)),
        lambda: [msgspec.json.decode(claim.read_bytes())["pid"] for claim in data.glob("*.claim")],
    )


def _forked(folder: Path, stack: contextlib.ExitStack) -> System:
    """A local store whose callers have inherited it. This function returns in a child."""
    local = _local(folder, stack)
    client = local.connect()
    if child := os.fork():
        with contextlib.closing(client):
            raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return local._replace(connect=lambda: client)


def _sqlite(folder: Path, stack: contextlib.ExitStack) -> System:
    def connect() -> Client:
        connection = sqlite3.connect(folder / "chat.db", timeout=60, isolation_level=None)
        connection.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL")
        return _Sql(connection, "?", "ANALYZE")

    return System(connect)


def _postgres(folder: Path, stack: contextlib.ExitStack) -> System:
    import psycopg

    address, server_pids = start_postgres(folder, stack)
    return System(lambda: _Sql(psycopg.connect(address, autocommit=True), "%s", "VACUUM ANALYZE chat"), server_pids)


def start_postgres(folder: Path, stack: contextlib.ExitStack) -> tuple[str, Callable[[], list[int]]]:
    """Start a primary and two standbys, of which one must have flushed a write.

    Return the address of the primary, which alone is read, and `System.server_pids`.
    """
    from ..systems.servers import Postgres, postgres_programs

    settings = {"shared_buffers": "128MB", "random_page_cost": "1.1", "synchronous_standby_names": "ANY 1 (*)"}
    servers: list[Postgres] = []

    def start(data: Path | None) -> None:
        own = folder / str(len(servers))
        own.mkdir()
        servers.append(Postgres(unix=True, settings=settings, data=data))
        stack.callback(servers[-1].stop)
        servers[-1].start(own)

    start(None)
    address = "host={host} port={port} user={user} dbname={database}".format(**servers[0].client)
    program = (postgres_programs() or Path()) / "pg_basebackup"
    subprocess.run([program, "-d", address, "-D", folder / "copy", "-R", "--no-sync", "-c", "fast"], check=True)
    start(folder / "copy")
    start(folder / "copy")
    return address, lambda: [pid for server in servers for pid in server.parts({})["servers"]]


STARTS: dict[str, Callable[[Path, contextlib.ExitStack], System]] = {
    "cluster": partial(_cluster, _connect),
    "local": _local,
    "tls": _tls,
    "forked": _forked,
    "unpickled": partial(_cluster, _unpickle),
    "postgres": _postgres,
    "sqlite": _sqlite,
}
"""By kind of system, what starts it in a folder. The stack stops it."""
