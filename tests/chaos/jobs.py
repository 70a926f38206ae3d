"""What an operator does beside the faults: sinks, backups and purges, in turn and each with a check.

They may fail while nodes are away. What they claim when they succeed has to be true.
"""

from __future__ import annotations

import itertools
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

from timetier import Store, Unavailable
from timetier.cluster.model.keys import MAX_VALUE_BYTES

from ..helpers.support.markers import files_with, marker
from ..simulation.histories.history import Operation
from .backed_up import ReadBackup, read_backup
from .chain import Chain
from .notices import Notices
from .outcomes import describe, is_transient
from .settings import PRIVATE, SINK_BEFORE

KINDS = ("sink", "backup", "purge")
_CHAIN_S = 10.0  # how long a backup waits for the chain to begin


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
        self._backups: list[ReadBackup] = []
        self._chain = Chain(store)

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

    def check_backups(self, history: Sequence[Operation]) -> list[Operation]:
        """Note the backups that are no cut as `wrong`. Return the others as reads, which must fit into the history."""
        all_reads = []
        for backup in self._backups:
            wrong, reads = backup.check(history, self._chain.links)
            self.wrong += wrong
            all_reads += reads
        return all_reads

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
        """Take a backup while the chain grows, and read it."""
        folder, name = self._cluster.folder / "backups", f"backup-{next(self._numbers)}"
        has_begun, has_ended = threading.Event(), threading.Event()
        with ThreadPoolExecutor(1) as thread:
            chain = thread.submit(self._chain.write, has_begun, has_ended)
            try:
                has_begun.wait(_CHAIN_S)
                began = time.monotonic()
                self._cluster.backup(folder, name)
                ended = time.monotonic()
            finally:
                has_ended.set()
        self._backups.append(backup := read_backup(folder, name, began, ended))
        chain.result()
        return f"{len(backup.shared)} shared timelines, {len(backup.links)} of {len(self._chain.links)} links"
