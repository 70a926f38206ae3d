"""The fencing token of a cold node: the greatest epoch of a sink run that it has received.

Runs take their epochs through Paxos (`sink/run_record.py`) and send them with each write and removal. A node that has
received a later epoch rejects the request. So once a run has announced its epoch to all nodes, nothing that an earlier
run still does, or that is still on the network, can add or remove a file. This is an additional check; data is safe
because links are written conditionally. So an epoch file that is damaged, or lost with its disk, counts as none, and
the next run announces its epoch again.

The epoch is on disk before any work of that epoch is done: a text file of the number and its CRC32C.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ...errors import Unavailable, VersionConflict
from ...model.blocks.block import checksum
from .file_system import FileSystem, replace_file

EPOCH_FILE = "sink-epoch"
_MAX_BYTES = 64
_WAIT_S = 30.0  # for work of earlier epochs to end


def check_epoch(epoch: int, known: int) -> None:
    """Raise VersionConflict if `known` is the later epoch."""
    if epoch < known:
        raise VersionConflict(
            f"epoch {epoch} of the sink is outdated: a run with epoch {known} has begun", version=known
        )


class EpochFence:
    """Admits work by epoch. All methods block and may be called from several threads."""

    def __init__(self, files: FileSystem, folder: Path) -> None:
        """Create the fence. `folder`: the node's folder. The last epoch is read at the first use."""
        self._files = files
        self._folder = folder
        self._epoch: int | None = None
        self._changed = threading.Condition()
        self._at_work: dict[int, int] = {}

    @property
    def epoch(self) -> int:
        """The greatest epoch received, 0 for none."""
        with self._changed:
            return self._known()

    @contextmanager
    def admitted(self, epoch: int) -> Iterator[None]:
        """Do work of an epoch in this context; 0 for work of no run. A later epoch is first written to disk.

        Waits for running work of earlier epochs to end. Raises VersionConflict if a later epoch is known, Unavailable
        if the epoch can't be written.
        """
        if not epoch:
            yield
            return
        self._admit(epoch)
        try:
            yield
        finally:
            with self._changed:
                self._at_work[epoch] -= 1
                if not self._at_work[epoch]:
                    del self._at_work[epoch]
                self._changed.notify_all()

    def _admit(self, epoch: int) -> None:
        with self._changed:
            if epoch > self._known():
                self._epoch = epoch  # from here on earlier ones are rejected
                self._write(epoch)
            if not self._changed.wait_for(lambda: min(self._at_work, default=epoch) >= epoch, _WAIT_S):
                raise Unavailable(
                    "an earlier run of the sink is still writing to a disk, which may hang", retry_after_s=1.0
                )
            check_epoch(epoch, self._known())  # a later one may have arrived meanwhile
            self._at_work[epoch] = self._at_work.get(epoch, 0) + 1

    def _known(self) -> int:
        if self._epoch is None:
            self._epoch = self._read()
        return self._epoch

    def _read(self) -> int:
        try:
            with self._files.open(self._folder / EPOCH_FILE) as opened:
                number, _, crc = opened.read(_MAX_BYTES, 0).partition(b" ")
            return int(number) if int(crc, 16) == checksum(number) else 0
        except (OSError, ValueError):
            return 0  # none, or damaged: see above

    def _write(self, epoch: int) -> None:
        number = str(epoch).encode()
        try:
            self._files.make_folder(self._folder)
            replace_file(self._files, self._folder / EPOCH_FILE, number + b" " + f"{checksum(number):08x}".encode())
        except OSError as error:
            self._epoch = None  # what is on disk counts
            reason = f"can't write the epoch of the sink to {self._folder}: {error.strerror}"
            raise Unavailable(reason, retry_after_s=1.0) from error
