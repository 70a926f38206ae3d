"""A table in memory and small files, for tests of the file loader."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any, cast

import pyarrow as pa
import pyarrow.csv
import pyarrow.ipc
import pyarrow.parquet
from timetier.cluster.access.catalog.owner_pages import OwnerFacts, OwnersPage
from timetier.cluster.access.requests.pages import Page
from timetier.cluster.api.client.types import AddressLike, Put, PutLike
from timetier.cluster.errors import ItemExists, VersionConflict, WriteManyError
from timetier.cluster.model.keys import MIN_TIMESTAMP, owner_bytes
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.model.timelines.packed_items import Item
from timetier.jobs.loading.load import LoadReport, load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.rows import Columns

Key = tuple[bytes, int, bytes]
COLUMNS = Columns("who", "at", ("id",))


class MemoryTable:
    """Keeps items in a dict; tests can make calls fail."""

    name = "t"

    def __init__(self, per_second: int = 1_000_000, retention: int = 0) -> None:
        self.policy = TablePolicy(per_second, 0, 1, retention)
        self.items: dict[Key, bytes] = {}
        self.puts = 0
        self.largest_call = (0, 0)
        self.before_put: Callable[[Sequence[PutLike]], None] = lambda items: None
        self.versions = Counter[bytes]()
        self._lock = threading.RLock()

    def put_many(self, items: Sequence[PutLike]) -> list[int]:
        with self._lock:
            sizes = [len(owner_bytes(item[0])) + len(item[2]) for item in items]
            self.largest_call = max(self.largest_call[0], len(items)), max(self.largest_call[1], sum(sizes))
            self.before_put(items)
            for item in items:
                self.put(item)
            return [1] * len(items)

    def put_at_versions(self, items: Sequence[Any], versions: Mapping[bytes, int]) -> list[Any]:
        with self._lock:
            outcomes: dict[bytes, Any] = {item.owner: VersionConflict("changed") for item in items}
            if fitting := [item for item in items if versions[item.owner] == self.versions[item.owner]]:
                try:
                    self.put_many(fitting)
                    outcomes |= {item.owner: self.versions[item.owner] for item in fitting}
                except WriteManyError as error:
                    outcomes.update(zip([item.owner for item in fitting], error.results, strict=True))
            return [outcomes[item.owner] for item in items]

    def put_each_if_absent(self, items: Sequence[Put]) -> list[Any]:
        with self._lock:
            return [
                ItemExists("taken") if (item.owner, item.timestamp, item.id) in self.items else self.put_many([item])[0]
                for item in items
            ]

    def put(self, item: PutLike) -> None:
        owner, timestamp, value, item_id = (*item, b"")[:4]
        assert isinstance(owner, bytes)
        assert isinstance(timestamp, int)
        assert isinstance(item_id, bytes)
        self.items[owner, timestamp, item_id] = value
        self.puts += 1
        self.versions[owner] += 1

    def get_many(self, keys: Sequence[AddressLike]) -> list[Item | None]:
        with self._lock:
            found = [self.items.get(cast(Key, key)) for key in keys]
        return [None if value is None else Item(0, value, b"", 1, 0) for value in found]

    def timelines(self, owners: Sequence[bytes], *, limit: int, before: Any) -> list[Page]:
        """A page's token is the time and the id of its last item."""
        by_owner: dict[bytes, list[tuple[int, bytes]]] = {}
        pages = []
        with self._lock:
            for owner, at, item_id in self.items:
                by_owner.setdefault(owner, []).append((at, item_id))
            for owner, bound in zip(
                owners, before if isinstance(before, list) else [before] * len(owners), strict=True
            ):
                end = (bound, b"") if isinstance(bound, int) else bound
                keys = sorted((key for key in by_owner.get(owner, ()) if end is None or key < end), reverse=True)
                items = [Item(at, self.items[owner, at, item_id], item_id, 1, 0) for at, item_id in keys[:limit]]
                version = self.versions[owner] or int(owner in by_owner)
                pages.append(Page(items, version, cast(str, keys[limit - 1]) if len(keys) > limit else None))
        return pages

    def highest_horizon(self) -> int:
        return MIN_TIMESTAMP

    def horizons(self, owners: Sequence[bytes]) -> dict[bytes, int]:
        return {}

    def owners(self, *, after: str | None, limit: int) -> OwnersPage:
        return OwnersPage([OwnerFacts(owner, at, 1, False) for owner, at, _ in islice(self.items, 1)], None)


def accounted(report: LoadReport) -> int:
    written = report.loaded + report.unchanged
    return written + report.duplicates + report.overwritten + report.expired + report.rejected


def in_utc(times: TimeOptions | None = None) -> TimeOptions:
    """Return the options with --time-zone UTC, unless they name a zone."""
    times = times or TimeOptions()
    return replace(times, zone=times.zone or "UTC")


def write_table(folder: Path, table: pa.Table, name: str) -> Path:
    path = folder / name
    if name.endswith(".parquet"):
        pa.parquet.write_table(table, path)
    elif name.endswith(".arrow"):
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    elif name.endswith(".arrows"):
        with pa.ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=2)
    elif name.endswith(".csv"):
        pa.csv.write_csv(table, path)
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in table.to_pylist()))
    return path


def load_rows(folder: Path, rows: dict[str, Any], columns: Columns = COLUMNS, **options: Any) -> Loaded:
    return load_path(write_table(folder, pa.table(rows), "rows.parquet"), columns, **options)


class Loaded:
    def __init__(self, report: LoadReport, items: dict[Key, bytes], rejects: list[dict[str, Any]]) -> None:
        self.report = report
        self.items = items
        self.rejects = rejects
        self.reasons = [(entry["row"], entry["reason"]) for entry in rejects]
        assert accounted(report) == report.rows
        assert report.rejected + report.expired <= len(rejects) <= report.left_out


def load_path(path: Path, columns: Columns = COLUMNS, *, per_second: int = 1_000_000, **options: Any) -> Loaded:
    table, options["times"] = MemoryTable(per_second), in_utc(options.get("times"))
    rejects = path.parent / "rejects.jsonl"
    report = load_file(table, path, columns, rejects=rejects, **options)
    return Loaded(report, table.items, [json.loads(line) for line in rejects.read_text().splitlines()])
