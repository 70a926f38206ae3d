"""The client of MongoDB: PyMongo, for threads and under asyncio, in one process or in several.

Each call is one command, since PyMongo's cursors and collections cost more. Of the layouts and queries that were tried,
these are the fastest; `explain` makes sure that the server runs them as intended.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import Any
from urllib.parse import quote

import pymongo
from timetier.jobs.bench.data import Dataset, Write
from timetier.jobs.bench.workloads import PAGE

from .client_processes import ClientProcesses, InProcesses
from .feeds import AUTHORS, Row

_DATABASE = "bench"
_ITEMS = "items"  # by `_id`, which has owner and time
_TIMELINES = "timelines"  # the same items once more, and those of feeds, with indexes
_CLUSTERED = "clustered"  # like `items`, in one tree: for data larger than memory. It is slow for many keys a call.
_COVERING = {"o": 1, "t": -1, "v": 1}  # owner, timestamp, value
_BY_TIME = {"t": -1, "o": 1}
_DURABLE = {"w": "majority", "j": True}
_CONNECTIONS = 64
_FEW_CONNECTIONS = 4  # of each process: then the server's threads compete less
_AT_ONCE = 2_000  # items that one call loads
_DAY_MS = 86_400_000
_ONE_BATCH = 1_000_000
_AFTER_ALL = (1 << 63) - 1

Document = dict[str, Any]


class _Api:
    """What all ways of calling have in common. Methods return what they read, or an awaitable of it."""

    collection = _ITEMS

    def __init__(self, client: Any, *, linearizable: bool) -> None:
        self.blocking = isinstance(client, pymongo.MongoClient)
        self._command = client[_DATABASE].command
        self._reading: Document = {"singleBatch": True, "batchSize": _ONE_BATCH}
        if linearizable:
            self._reading["readConcern"] = {"level": "linearizable"}

    def put(self, write: Document) -> Any:
        return self.put_many([write])

    def put_many(self, writes: list[Document]) -> Any:
        """Insert items. That is cheaper than to replace them, and no workload writes an item twice."""
        insert = {"insert": self.collection, "documents": writes, "ordered": False, "writeConcern": _DURABLE}
        return self._run(insert, _check_written)

    def _find(self, query: Document, convert: Callable[[list[Document]], Any] = list) -> Any:
        return self._run(query | self._reading, lambda answer: convert(answer["cursor"]["firstBatch"]))

    def _run(self, command: Document, convert: Callable[[Document], Any]) -> Any:
        answer = self._command(command)
        return convert(answer) if self.blocking else _later(answer, convert)


class MongoItems(_Api):
    """Items by their keys, and pages from a covering index."""

    def key(self, owner: str, timestamp: int) -> str:
        return _id(owner, timestamp)

    def write(self, owner: str, timestamp: int, value: bytes) -> Document:
        return {"_id": _id(owner, timestamp), "v": value}

    def get(self, key: str) -> Any:
        return self._find({"find": self.collection, "filter": {"_id": key}}, lambda found: found or [None])

    def get_many(self, keys: list[str]) -> Any:
        def in_order(found: list[Document]) -> list[Document | None]:
            return list(map({item["_id"]: item for item in found}.get, keys))

        return self._find(_many(keys), in_order)

    def page(self, owner: str, limit: int) -> Any:
        return self._find(_page(owner, limit), lambda found: [found])

    def pages(self, owners: list[str], limit: int) -> Any:
        def by_owner(found: list[Document]) -> list[list[Document]]:
            pages = {owner: list(items)[:limit] for owner, items in itertools.groupby(found, lambda item: item["o"])}
            return [pages[owner] for owner in owners]

        return self._find(_whole_timelines(owners), by_owner)

    def values(self, answer: list[Document | None]) -> list[bytes | None]:
        return [item["v"] if item else None for item in answer]

    def page_values(self, answer: list[list[Document]]) -> list[list[bytes]]:
        return [[item["v"] for item in page] for page in answer]


class MongoClustered(MongoItems):
    """Single calls on a collection that is sorted by its keys, so that a page lies in one or two blocks."""

    collection = _CLUSTERED

    def page(self, owner: str, limit: int) -> Any:
        return self.older_page(owner, limit, _AFTER_ALL)

    def older_page(self, owner: str, limit: int, before: int) -> Any:
        return self._find(_range(owner, limit, before), lambda found: [found])


class MongoFeeds(_Api):
    """A feed is one query, which goes back through the items of all authors until it has a page.

    That is twice as fast as merging a scan for each author, as long as a reader follows a twentieth of them.
    """

    collection = _TIMELINES

    def write(self, owner: str, timestamp: int, value: bytes) -> Document:
        return {"o": owner, "t": timestamp, "v": value}

    def feed(self, owners: list[str], before: int | None) -> Any:
        return self._find(_feed(owners, before), _rows)


# ---------------------------------------------------------------- queries and answers


def _id(owner: str, timestamp: int) -> str:
    """Return a key that sorts by owner, and then newest first."""
    return f"{owner}:{_AFTER_ALL - timestamp:016x}"


def _many(keys: list[str]) -> Document:
    return {"find": _ITEMS, "filter": {"_id": {"$in": keys}}}


def _page(owner: str, limit: int) -> Document:
    return _covered({"o": owner}) | {"sort": {"t": -1}, "limit": limit}


def _whole_timelines(owners: list[str]) -> Document:
    """No query limits each of several scans cheaply. These timelines are little longer than a page: read them whole."""
    return _covered({"o": {"$in": owners}}, "o") | {"sort": {"o": 1, "t": -1}}


def _covered(where: Document, *fields: str) -> Document:
    projection = {"_id": 0} | dict.fromkeys((*fields, "t", "v"), 1)
    return {"find": _TIMELINES, "filter": where, "projection": projection, "hint": _COVERING}


def _feed(owners: list[str], before: int | None) -> Document:
    where = {"o": {"$in": owners}} | ({} if before is None else {"t": {"$lt": before}})
    return _covered(where) | {"sort": {"t": -1}, "limit": PAGE, "hint": _BY_TIME}


def _range(owner: str, limit: int, before: int) -> Document:
    where = {"_id": {"$gt": _id(owner, before), "$lt": f"{owner};"}}
    return {"find": _CLUSTERED, "filter": where, "hint": {"$natural": 1}, "limit": limit}


def _rows(found: list[Document]) -> list[Row]:
    return [(item["t"], item["v"]) for item in found]


def _check_written(answer: Document) -> None:
    if error := answer.get("writeErrors") or answer.get("writeConcernError"):
        raise RuntimeError(f"MongoDB has not written everything: {error!s:.300}")


async def _later(answer: Any, convert: Callable[[Document], Any]) -> Any:
    return convert(await answer)


# ---------------------------------------------------------------- clients


def _connect(socket: str, kind: Any = pymongo.MongoClient, connections: int = _CONNECTIONS) -> Any:
    if not pymongo.has_c():
        raise RuntimeError("PyMongo lacks its C extension, so it would not do its best")
    return kind(
        f"mongodb://{quote(socket, safe='')}",
        directConnection=True,
        maxPoolSize=connections,
        maxConnecting=connections,  # else the pool would still grow during the slices
        # An event loop may stand still between slices. Then a heartbeat would time out, and close all connections.
        serverMonitoringMode="poll",
        heartbeatFrequencyMS=_DAY_MS,
    )


def _open_apis(api: type[_Api], socket: str, linearizable: bool) -> dict[str, Any]:
    kinds = {"threads": pymongo.MongoClient, "asyncio": pymongo.AsyncMongoClient}
    return {
        name + pool: api(_connect(socket, kind, connections), linearizable=linearizable)
        for pool, connections in (("", _CONNECTIONS), (" on a small pool", _FEW_CONNECTIONS))
        for name, kind in kinds.items()
    }


class MongoClient:
    """A client of the primary."""

    def __init__(self, socket: str, *, linearizable: bool, clustered: bool = False) -> None:
        """`clustered`: for the single calls on what `load_timelines` has written."""
        self._socket, self._linearizable = socket, linearizable
        self._client = _connect(socket)
        self._database = self._client[_DATABASE]
        self._processes: list[ClientProcesses] = []
        self.apis: Mapping[str, Any] = self._ways(MongoClustered if clustered else MongoItems)
        self.feeds: Mapping[str, Any] = {} if clustered else self._ways(MongoFeeds)
        self.info: dict[str, Any] = {}
        if clustered:
            self._check_plan(_range("0", PAGE, _AFTER_ALL), "CLUSTERED_IXSCAN")

    async def prepare_pages(self, items: Dataset | None) -> None:
        """Load the items once more, as timelines. Then build the indexes, and check the plans."""
        timelines = self.feeds["threads"]
        for batch in items.loads(_AT_ONCE) if items is not None else ():
            timelines.put_many([timelines.write(*item) for item in batch])
        self._database[_TIMELINES].create_indexes([pymongo.IndexModel(index) for index in (_COVERING, _BY_TIME)])
        owners = [str(number) for number in range(AUTHORS)]
        self._check_plan(_page("0", PAGE), "PROJECTION_COVERED")
        self._check_plan(_whole_timelines(owners), "PROJECTION_COVERED")
        self._check_plan(_feed(owners, 1), "IXSCAN")

    async def close(self) -> None:
        for processes in self._processes:
            processes.close()
        self._client.close()

    def _ways(self, api: type[_Api]) -> dict[str, Any]:
        """Return each API in several processes, and those with a connection for each caller in this one too."""
        open_apis = functools.partial(_open_apis, api, self._socket, self._linearizable)
        here, processes = open_apis(), ClientProcesses(open_apis)
        self._processes.append(processes)
        return {name: here[name] for name in ("threads", "asyncio")} | {
            f"{name} in {processes.count} processes": InProcesses(processes, name, here["threads"]) for name in here
        }

    def _check_plan(self, query: Document, stage: str) -> None:
        """Raise RuntimeError unless the plan of a query has this stage, and neither sorts nor reads everything."""
        plan = str(self._database.command("explain", query, verbosity="queryPlanner")["queryPlanner"]["winningPlan"])
        if f"'{stage}'" not in plan or "'SORT'" in plan or "'COLLSCAN'" in plan:
            raise RuntimeError(f"MongoDB would not do its best: it has no {stage} in {plan:.500}")


def load_timelines(socket: str, items: Iterable[Write]) -> None:
    """Create the collection of `MongoClustered`."""
    with _connect(socket) as client:
        client[_DATABASE].create_collection(_CLUSTERED, clusteredIndex={"key": {"_id": 1}, "unique": True})
        api = MongoClustered(client, linearizable=False)
        documents = itertools.starmap(api.write, items)
        while batch := list(itertools.islice(documents, 10 * _AT_ONCE)):
            api.put_many(batch)
