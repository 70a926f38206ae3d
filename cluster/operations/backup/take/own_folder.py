"""The folder of the backup that a command takes, where other commands may be at work under the same name. Blocks.

Nobody can tell whether an earlier one is killed, paused or slow. So all go on, and the first to finish wins:

- A command that is not the first in the folder gives its parts numbers that no other has.
- The list of cold files and the manifest have fixed names. They are written under a lease that one command has at most,
  and only while there is no manifest.
- A part is removed only if its command can't finish any more: all other leases are over, or there is a manifest.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from contextlib import suppress

from ....errors import InvalidRequest, TimeTierError, Unavailable
from ..archive.format import MANIFEST, PART_NAME, Manifest, encode_manifest
from ..archive.leases import BACKUP, FINISH, Lease, SeenLease, is_lease, leases_in
from ..archive.reader import read_manifest
from ..archive.target import BackupFile, Target

COLD_LIST = "cold-files.arrow"


def unused_numbers() -> int:
    """Return a number for parts, after which no other writer has any."""
    return (1 + secrets.randbelow(10**12)) * 10**6


class OwnFolder:
    """The folder of the backup `name`. `last_number`: this command's parts have the numbers after it."""

    def __init__(self, target: Target, name: str, cluster_id: str) -> None:
        self.lease = Lease(target, name, BACKUP, cluster_id)
        self.last_number = 0
        self._finish = Lease(target, name, FINISH, cluster_id)
        self._is_finishing = self._has_won = False
        self._target = target
        self._name = name

    def enter(self) -> None:
        """Take the lease. Raises InvalidRequest if the name is taken, and then nothing was written; Unavailable."""
        self._require_no_finisher(self._files())
        self.lease.begin()

    def prepare(self) -> None:
        """Remove what interrupted backups have left, and choose the numbers. Raises InvalidRequest, Unavailable."""
        files = self._files()
        others = [file for file in files if not self.lease.has(file)]
        if others:
            self.last_number = unused_numbers()
        parts = [file for file in others if not is_lease(file) and file != COLD_LIST]
        # A listing is no snapshot: only a later one is sure to have the leases of these parts.
        if parts and not self._rivals(self._files()):
            self._require_no_manifest()
            self._target.remove_all(self._name, parts)

    def begin_finish(self) -> None:
        """Become the only command that may complete the backup. Raises InvalidRequest, Unavailable."""
        self._is_finishing = True
        self._finish.begin()
        self._require_no_finisher(self._target.entries(self._name)[1])
        self._require_no_manifest()

    def write(self, file: str, content: bytes) -> BackupFile:
        """Write a file with a fixed name, after `begin_finish`. Raises Unavailable."""
        self.lease.check()
        self._finish.check()
        return self._target.write(f"{self._name}/{file}", [content])

    def complete(self, manifest: Manifest) -> None:
        """Write the manifest. Raises Unavailable."""
        self.write(MANIFEST, encode_manifest(manifest))
        self._has_won = True

    def require_not_overtaken(self) -> None:
        """Raise InvalidRequest if another command has completed the backup: that explains any other error."""
        with suppress(Unavailable):
            if not self._has_won:
                self._require_no_manifest()

    def leave(self) -> None:
        """Remove the parts that a complete backup does not name, if that is permitted, and end the leases."""
        with suppress(TimeTierError):
            files = set(filter(PART_NAME.fullmatch, self._target.entries(self._name)[1]))
            manifest = encode_manifest(read_manifest(self._target, self._name)).decode()
            self._target.remove_all(self._name, sorted(files - {found[0] for found in PART_NAME.finditer(manifest)}))
        if self._is_finishing:
            self._finish.end()
        self.lease.end()

    def _files(self) -> list[str]:
        folders, files = self._target.entries(self._name)
        if folders or MANIFEST in files:
            raise InvalidRequest(f"a backup {self._name} exists already in {self._target.uri}: choose another name")
        if others := [file for file in files if not (PART_NAME.fullmatch(file) or is_lease(file))]:
            raise InvalidRequest(
                f"{self._target.uri}/{self._name} holds {others[0]}, which is not part of a backup: choose another name"
            )
        return list(files)

    def _rivals(self, files: Iterable[str]) -> list[SeenLease]:
        others = (file for file in files if not self.lease.has(file) and not self._finish.has(file))
        return [seen for seen in leases_in(others) if seen.until_s > time.time()]

    def _require_no_finisher(self, files: Iterable[str]) -> None:
        if any(seen.kind == FINISH for seen in self._rivals(files)):
            raise InvalidRequest(
                f"another command is completing a backup {self._name} in {self._target.uri}: choose another name"
            )

    def _require_no_manifest(self) -> None:
        if self._target.size(f"{self._name}/{MANIFEST}") is not None:
            raise InvalidRequest(
                f"another command has completed a backup {self._name} in {self._target.uri} meanwhile, so this one has "
                "stopped: use that backup, or choose another name"
            ) from None
