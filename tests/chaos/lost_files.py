"""An object store loses cold files, and `timetier repair --from-backup` puts them back."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from timetier import Unavailable
from timetier.cluster.operations.backup.archive.format import COLD_FOLDER

from .notices import Notices
from .outcomes import describe, is_transient
from .system import COLD_URL, System

T = TypeVar("T")

_AGAIN_S = 1.0
_UNDER_WAY_S = 30.0  # a call that has missed a file may end so long after the repair
_WAIT = threading.Event()  # never set: its `wait` is the pause between two attempts


class LostFiles:
    """Each step is tried again for `timeout_s`, since sinks and moves get in its way, and then raises TimeoutError."""

    def __init__(self, system: System, timeout_s: float, tell: Callable[[str], None]) -> None:
        self._system, self._timeout_s, self._tell = system, timeout_s, tell
        self._backups = system.folder / "backups-for-repair"
        self._notices = Notices(system.folder)
        self._numbers = itertools.count()
        self._lost: dict[str, bytes] = {}  # by URL

    def lose(self) -> None:
        """Sink, take a backup, and remove every object that the backup has."""
        assert self._system.object_store is not None, "the plan was told that there is an object store"
        self._lost = self._retried(self._back_up)
        for url in self._lost:
            self._notices.post_loss(_name(url), math.inf)
            self._system.object_store.remove(url)

    def repair(self) -> str:
        """Put the files back, and return a remark. Raises AssertionError unless each is as before, or not needed."""
        store, repaired = self._system.object_store, set[str]()
        assert store is not None

        def attempt() -> None:
            report = self._system.command("repair", f"--from-backup={self._backups}")
            repaired.update(report.get("repaired", ()))
            if report["status"]:
                raise Unavailable(str(report))

        def verify() -> None:
            report = self._system.verify()
            files = report.get("object_store", {})
            assert not files.get("missing"), f"the repair has left files missing: {files['missing']}"
            if not files or files["problem"]:
                raise Unavailable(str(report))

        self._retried(attempt)
        for url in self._lost:
            self._notices.post_loss(_name(url), time.monotonic() + _UNDER_WAY_S)
        for url, data in self._read(repaired).items():
            assert data == self._lost.get(url), f"{url} was put back with other bytes, or was never lost"
        self._retried(verify)
        return f"{len(repaired)} of {len(self._lost)} lost files were put back"

    def _back_up(self) -> dict[str, bytes]:
        if (report := self._system.sink(purge=False))["state"] != "succeeded":
            raise Unavailable(f"the sink has {report['state']}")
        self._system.backup(self._backups, f"backup-{next(self._numbers)}")
        if not (files := self._read({path.name for path in self._backups.glob(f"{COLD_FOLDER}/*")})):
            raise Unavailable("nothing has sunk yet")
        return files

    def _read(self, names: set[str]) -> dict[str, bytes]:
        """Return those of these files that the store has, by URL."""
        store, found = self._system.object_store, {}
        assert store is not None
        for url in (f"{COLD_URL}/{key}" for key in store.objects(COLD_URL) if _name(key) in names):
            try:
                found[url] = store.get(url)
            except OSError:  # a sink has removed it since
                continue
        return found

    def _retried(self, step: Callable[[], T]) -> T:
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                return step()
            except Exception as error:
                if not is_transient(error):
                    raise
                if time.monotonic() > deadline:
                    raise TimeoutError(describe(error)) from None
                self._tell(f"once more: {describe(error)[:200]}")
            _WAIT.wait(_AGAIN_S)


def _name(url: str) -> str:
    return url.rpartition("/")[2]
