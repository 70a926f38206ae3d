"""What an operator does beside the faults: sinks, backups and purges, in turn and each with a check.

They may fail while nodes are away. What they claim when they succeed has to be true.
"""

from __future__ import annotations

import itertools
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

from timetier import Store, Unavailable
from timetier.cluster.backup.reader import ColdSource, find_backup
from timetier.cluster.backup.table_items import TableItems
from timetier.cluster.backup.target import Target
from timetier.cluster.keys import MAX_VALUE_BYTES, split_item_key, split_timeline
from timetier.cluster.timelines.heads import head_of

from ..helpers.support.markers import files_with, marker
from ..simulation.histories.history import Operation, Page, ReadPage, Seen, key_of, text_of
from .notices import Notices
from .outcomes import describe, is_transient
from .settings import PRIVATE, SINK_BEFORE, TABLE
from .workload import ALL

KINDS = ("sink", "backup", "purge")


class Cluster(Protocol):
    """What the jobs need of a `System`."""

    folder: Path
    data_folders: list[Path]

    def sink(self, purge: bool) -> dict[str, Any]: ...

    def backup(self, folder: Path, name: str) -> None: ...


class Jobs:
    """`outcomes`: a line for each job, by kind. `unfinished`: kinds without a verdict yet. `wrong`: violations."""

    def __init__(self, cluster: Cluster, store: Store, tell: Callable[[str], None]) -> None:
        self.outcomes: dict[str, list[str]] = {kind: [] for kind in KINDS}
        self.unfinished = set(KINDS)
        self.wrong: list[str] = []
        self.may_begin = threading.Event()  # cleared during a fault that each job and move would hold up
        self.may_begin.set()
        self.is_finishing = False  # after the last fault, kinds that have no verdict yet come first
        self._cluster = cluster
        self._table = store.table(PRIVATE)
        self._tell = tell
        self._notices = Notices(cluster.folder)
        self._numbers = itertools.count()
        self._secrets: list[int] = []  # the numbers of markers that are stored, for the next purge to erase
        self._backups: list[tuple[float, float, dict[str, tuple[Seen, ...]]]] = []

    def repeat(self, ended: threading.Event, pause_s: float) -> None:
        """Run one job after the other until the run has `ended`."""
        for kind in itertools.cycle(KINDS):
            if self.is_finishing and self.unfinished and kind not in self.unfinished:
                continue
            if ended.wait(pause_s):
                return
            self.may_begin.wait()
            self.run(kind)

    def run(self, kind: str) -> None:
        """Run one job, and note how it went."""
        began = time.monotonic()
        try:
            outcome = "succeeded, " + {"sink": self._sink, "backup": self._backup, "purge": self._purge}[kind]()
            self.unfinished.discard(kind)
        except Exception as error:
            outcome = describe(error)
            if not is_transient(error):
                traceback.print_exc()
                self.wrong.append(f"{kind}: {outcome}")
                self.unfinished.discard(kind)
        self.outcomes[kind].append(f"{outcome[:200]}, {time.monotonic() - began:.1f} s")
        self._tell(f"{kind}: {self.outcomes[kind][-1]}")

    def backups_as_reads(self, owners: Iterable[str]) -> list[Operation]:
        """Return operations for the history: a backup must have each timeline as of one instant while it was taken."""
        return [
            Operation("backup", owner, "backup", ReadPage(None, ALL), Page(items.get(owner, ()), False), began, ended)
            for owner in owners
            for began, ended, items in self._backups
        ]

    def _sink(self) -> str:
        self._store_secret(0)
        return self._run_sink(purge=False)

    def _purge(self) -> str:
        """Delete values of both tiers, purge, and search all files of the cluster for them."""
        self._store_secret(SINK_BEFORE)
        secrets = list(self._secrets)
        self._table.delete_timeline("secrets")
        outcome = self._run_sink(purge=True)
        for number in secrets:
            self._secrets.remove(number)
            files = [file for folder in self._cluster.data_folders for file in files_with(folder, marker(number))]
            assert not files, f"a deleted value is still in {files}"
        return outcome

    def _store_secret(self, timestamp: int) -> None:
        number = next(self._numbers)
        large = marker(number).rjust(MAX_VALUE_BYTES + 100, b"\x00")
        self._table.put("secrets", timestamp, marker(number), id=str(number))
        self._table.put("secrets", timestamp, large, id=f"large {number}")
        self._secrets.append(number)

    def _run_sink(self, purge: bool) -> str:
        began = time.monotonic()
        report = self._cluster.sink(purge)
        if report["state"] != "succeeded":
            raise Unavailable(f"{report['state']}: {report.get('errors') or report.get('reason')}")
        self._notices.post("sink_began", began)
        return f"{report.get('rows', 0)} rows"

    def _backup(self) -> str:
        """Take a backup, and read the shared table from it as a restore of that table does."""
        folder, name = self._cluster.folder / "backups", f"backup-{next(self._numbers)}"
        began = time.monotonic()
        self._cluster.backup(folder, name)
        ended = time.monotonic()
        target = Target.of(str(folder))
        manifest = find_backup(target, name)
        found: dict[str, tuple[Seen, ...]] = {}
        with (
            closing(ColdSource(target, manifest, None)) as source,
            closing(TableItems(target, manifest, source, [TABLE.encode()], None)) as table,
        ):
            while timelines := table.next_timelines():
                found |= {split_timeline(one)[2].decode(): tuple(_items_of(table, one)) for one in timelines}
        self._backups.append((began, ended, found))
        return f"{len(found)} shared timelines"


def _items_of(table: TableItems, timeline: bytes) -> Iterator[Seen]:
    for key, stored in table.items(timeline):
        head = head_of(stored)
        yield Seen(key_of(*split_item_key(key)), text_of(stored if head is None else table.large_value(timeline, head)))
