"""A cluster in one process with a marked value for each kind of deletion, and a search of its cold files."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.keys import item_key
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink

from clusters.scripted_cluster import SINK, ScriptedCluster

DAY_S = 86_400
WITHIN_S = 7 * DAY_S
START_S = 2_000  # on the sink's clock; also the retention of table `kept`
KINDS = ("timeline", "span", "tombstone", "overwritten", "overwritten and sunk", "dead block", "expired", "other table")
MARKS = {kind: Random(kind).randbytes(48) for kind in (*KINDS, "kept")}
SETTINGS = replace(SINK, file_bytes=1 << 20, min_live_share=0.0, merge_files=1_000, back_off_s=0.02)
NOTHING_SINKS = CutOffs(0, 0)


def marks_in(folder: Path, pattern: str = "cold-*/**/*.arrow*") -> set[str]:
    """Return the kinds of markers in Arrow files, live or not, and the names of files that can't be decoded."""
    return _marks_of((path.name, path.read_bytes()) for path in folder.glob(pattern))


def _marks_of(files: Iterable[tuple[str, bytes]]) -> set[str]:
    found: set[str] = set()
    for name, data in files:
        try:
            table = pa.ipc.open_file(pa.py_buffer(data)).read_all()
        except pa.ArrowInvalid:
            found.add(name)
            continue
        values = set(table["value"].to_pylist()) if "value" in table.column_names else set()
        found.update(kind for kind, mark in MARKS.items() if mark in values)
    return found


class MarkedCluster(ScriptedCluster):
    """`timelines`: all that `fill` has written."""

    def __init__(self, folder: Path, **more: Any) -> None:
        super().__init__(folder, **more)
        self.timelines: list[bytes] = []
        self.runs = 0

    def script(
        self, at_s: float = START_S, tables: Sequence[str] = (), cut_offs: CutOffs = NOTHING_SINKS, **options: Any
    ) -> Script[SinkReport]:
        self.runs += 1
        tasks = [TableSink(table.encode(), self.topology.tables[table], cut_offs) for table in tables]
        options = {"settings": SETTINGS, "erase_within_s": WITHIN_S, **options}
        return sink(self.view, tasks, run=f"run-{self.runs:04d}", now_us=int(at_s * 1e6), **options)

    async def run(self, *arguments: Any, may_fail: bool = False, **options: Any) -> SinkReport:
        """Run the sink at a time of its clock, for some tables."""
        report = await drive(self.script(*arguments, **options), self.client)
        assert may_fail or report.errors == [], report.errors
        return report

    async def sink_all(self, tables: Sequence[str], rows: int, **options: Any) -> None:
        """Repeat the sink until `rows` have sunk: a replica may not know yet that an entry was chosen."""
        for _ in range(1_000):
            await self.quiesce()
            rows -= (await self.run(START_S, tables, CutOffs(1_000, 1 << 62), **options)).rows
            if rows <= 0:
                await self.let_evict()
                return
        raise AssertionError(f"{rows} rows do not sink")

    def of(self, kind: str) -> bytes:
        """Return the timeline that has the marker of a kind."""
        return self.key({"expired": "kept", "other table": "u"}.get(kind, "t"), kind.encode())

    async def fill(self, **options: Any) -> None:
        """Sink each marker, at timestamp 10, between items that stay."""
        for kind, mark in MARKS.items():
            self.timelines.append(self.of(kind))
            await self.put(self.of(kind), {item_key(10): mark, item_key(60): b"stays", item_key(160): b"stays too"})
        await self.sink_all(("t", "u", "kept"), 3 * len(MARKS), **options)
        await self.put(self.of("dead block"), {item_key(70): b"makes a next generation"})
        await self.sink_all(("t",), 1, **options)

    async def delete(self, **options: Any) -> None:
        """Delete all markers but `kept`. Only the one that is overwritten and sunk is taken out of its live block."""
        await self.put(self.of("overwritten and sunk"), {item_key(10): b"new"})
        await self.sink_all(("t",), 1, **options)
        await self.quiesce()
        await self.run(START_S + 50, ("kept",), **options)
        await self.wipe(self.of("timeline"))
        await self.wipe(self.of("other table"))
        await self.erase(self.of("span"), 0, 20)
        await self.put(self.of("tombstone"), {item_key(10): None})
        await self.put(self.of("dead block"), {item_key(10): None})
        await self.put(self.of("overwritten"), {item_key(10): b"new"})

    def cold_marks(self) -> set[str]:
        return marks_in(self.folder) | _marks_of(self.cold_objects().items())

    def cold_files(self) -> set[str]:
        return {path.name for path in self.folder.glob("cold-*/**/*.arrow*")} | self.cold_objects().keys()

    def cold_objects(self) -> dict[str, bytes]:
        """Return the cold files in the object store, by name."""
        objects = self.objects.objects if self.stores else {}
        return {key.partition("/")[2]: data for key, data in objects.items() if key.startswith("group-")}
