"""Leases keep pruning apart from backups and restores in one folder, whichever machines they run on. All calls block.

Object stores have no locks. So each side first writes its lease and then lists those of the other side: at least one
sees the other. Pruning leaves alone what a lease covers; a backup or a restore waits until the pruning has ended.

A lease is a series of empty files `lease.KIND.CLUSTER.HOLDER.UNTIL`, one for each renewal (UNTIL: seconds since 1970),
and one with UNTIL 0 at its end. Nothing is replaced or removed, so a backup needs no right to delete. Those of backups
and restores lie in the folder of their backup, and go with it. A holder trusts its lease for half of its time only: the
other half is for clocks that differ, and for a request in flight.

The subtasks of a backup work under its lease, and stop when they find it ended (`JobLease`).
"""

from __future__ import annotations

import hashlib
import math
import re
import secrets
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from ....errors import InvalidRequest, Unavailable
from .format import MANIFEST
from .target import Target

BACKUP, FINISH, RESTORE, PRUNE = "backup", "finish", "restore", "prune"  # FINISH: see `own_folder.py`
# After its holder was killed. A restore is resumed by hand.
LASTS_S = {BACKUP: 3_600, FINISH: 3_600, RESTORE: 86_400, PRUNE: 600}
_RENEWALS = 6  # within that time
_POLL_S = 1.0
_LOOK_EVERY_S = 2.0
_FILE = re.compile(r"lease\.([a-z]+)\.([0-9a-f]+)\.([0-9a-f]+)\.([0-9]+)")


class SeenLease(NamedTuple):
    """A lease in a listing. `cluster`: see `cluster_tag`. `until_s`: 0 if it has ended."""

    kind: str
    cluster: str
    until_s: int
    files: list[str]


def cluster_tag(cluster_id: str) -> str:
    """Return what stands for a cluster in the name of a lease."""
    return hashlib.sha256(cluster_id.encode()).hexdigest()[:16]


def is_lease(file: str) -> bool:
    return _FILE.fullmatch(file) is not None


def leases_in(files: Iterable[str]) -> list[SeenLease]:
    """Return the leases among the files of one folder."""
    series: dict[tuple[str, ...], dict[str, int]] = {}
    for file in files:
        if match := _FILE.fullmatch(file):
            series.setdefault(match.groups()[:3], {})[file] = int(match[4])
    leases = []
    for (kind, cluster, _), until_by_file in series.items():
        has_ended = 0 in until_by_file.values()
        until_s = 0 if has_ended else max(until_by_file.values())
        leases.append(SeenLease(kind, cluster, until_s, list(until_by_file)))
    return leases


@dataclass(slots=True)
class JobLease:
    """The lease of a backup, as one of its subtasks sees it. `file`: one of its files, valid until `until_s`."""

    target: Target
    file: str
    until_s: int
    _looked_at: float = -math.inf

    def check(self, *, is_task: bool) -> None:
        """Raise Unavailable if the backup is complete; in a task also if it was given up, or is pruned."""
        now_s = time.time()
        if abs(now_s - self._looked_at) < _LOOK_EVERY_S:
            return
        folder = self.file.rpartition("/")[0]
        if (is_task and self._has_ended(now_s)) or self.target.size(f"{folder}/{MANIFEST}") is not None:
            raise Unavailable(f"this share has stopped, since its backup in {self.target.uri} has ended")
        self._looked_at = now_s

    def _has_ended(self, now_s: float) -> bool:
        stem = self.file.rpartition(".")[0]
        if now_s > self.until_s:  # not sooner, since the folder may have a million files
            folder, _, name = stem.rpartition("/")
            series = leases_in(file for file in self.target.entries(folder)[1] if file.startswith(f"{name}."))
            self.until_s = max((seen.until_s for seen in series), default=0)
        return now_s > self.until_s or self.target.size(f"{stem}.0") is not None or self.target.size(self.file) is None


class Lease:
    """A lease in `folder` ("": that of all backups), renewed by a thread from `begin` until `end`."""

    def __init__(self, target: Target, folder: str, kind: str, cluster_id: str) -> None:
        self._target = target
        self._kind = kind
        name = f"lease.{kind}.{cluster_tag(cluster_id)}.{secrets.token_hex(6)}"
        self._stem = f"{folder}/{name}" if folder else name
        self._trusted_until_s = 0.0
        self._until_s = 0  # of its latest file
        self._is_dropped = threading.Event()

    def begin(self) -> None:
        """Take the lease. Raises Unavailable."""
        self._trusted_until_s = self._extend()
        threading.Thread(target=self._renew, name="backup lease", daemon=True).start()

    def check(self) -> None:
        """Raise Unavailable if others may count the lease as expired."""
        if time.time() > self._trusted_until_s:
            raise Unavailable(f"the {self._kind} could not renew its lease in {self._target.uri} in time: run it again")

    def has(self, file: str) -> bool:
        """Return whether a file of its folder belongs to this lease."""
        return file.rpartition(".")[0] == self._stem.rpartition("/")[2]

    def for_tasks(self) -> JobLease:
        """Return the lease in a form that can be pickled."""
        until_s = self._until_s
        return JobLease(self._target, f"{self._stem}.{until_s}", until_s)

    def drop(self) -> None:
        """Stop renewing the lease, so that it expires."""
        self._is_dropped.set()

    def end(self) -> None:
        """End the lease; if that can't be written, it expires."""
        self.drop()
        with suppress(Unavailable):
            self.mark_ended()

    def mark_ended(self) -> None:
        """Write the last file of the lease. Raises Unavailable."""
        self._target.write(f"{self._stem}.0", [])

    def _extend(self) -> float:
        now_s, lasts_s = time.time(), LASTS_S[self._kind]
        self._target.write(f"{self._stem}.{int(now_s + lasts_s)}", [])
        self._until_s = int(now_s + lasts_s)
        return now_s + lasts_s / 2

    def _renew(self) -> None:
        while not self._is_dropped.wait(LASTS_S[self._kind] / _RENEWALS):
            with suppress(Unavailable):  # the next attempt is still in time
                until_s = self._extend()
                if time.time() > self._trusted_until_s:
                    return  # there was a gap
                self._trusted_until_s = until_s


def try_writing(target: Target, name: str, cluster_id: str) -> None:
    """Raise Unavailable unless this process may write to the folder of a backup. It leaves a lease that has ended."""
    Lease(target, name, BACKUP, cluster_id).mark_ended()


def is_being_pruned(target: Target) -> bool:
    """Return whether any pruning holds a lease. Raises Unavailable."""
    return any(lease.until_s > time.time() for lease in leases_in(target.entries()[1]))


@contextmanager
def kept_for_restore(target: Target, name: str, cluster_id: str) -> Iterator[bool]:
    """Keep a backup from being pruned: during the block, and for a day if that fails, since it will be resumed.

    Yield False if the lease can't be written: the right to read is enough for a restore.
    """
    lease = Lease(target, name, RESTORE, cluster_id)
    is_kept = is_over = False
    with suppress(Unavailable):
        lease.begin()
        is_kept = True
    try:
        while is_being_pruned(target):
            time.sleep(_POLL_S)
        yield is_kept
        is_over = True
    except InvalidRequest:  # nothing was begun
        is_over = True
        raise
    finally:
        lease.drop()
        if is_kept and is_over:
            lease.end()
