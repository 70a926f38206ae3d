"""A bit flips at a random place in a table file of a replica.

Reads, compaction, the restarts of other faults, or scrubbing meet it. However the replica then heals, it is *healed*
when the file is gone, and all replicas of its group vote without an alarm.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import NamedTuple

from timetier.cluster.operations.logs.lines import FOLDER as LOG_FOLDER

from .settings import SCRUB_EVERY_S
from .system import System, alarms_of

_POLL_S = 0.5
_DATA_SIZE = b"data.size"  # among the properties at the end of a table file, followed by its value
_WAIT = threading.Event()  # never set: its `wait` is the pause between two polls


class _Place(NamedTuple):
    """`is_in_rows`: else it is among the indexes, filters and properties, not all of which RocksDB reads or checks."""

    table: Path
    offset: int
    bit: int
    is_in_rows: bool

    def flip(self) -> None:
        with self.table.open("r+b") as file:
            (byte,) = os.pread(file.fileno(), 1, self.offset)
            os.pwrite(file.fileno(), bytes([byte ^ 1 << self.bit]), self.offset)


class FlippedBit:
    """Damage on one node. Whatever waits raises TimeoutError."""

    def __init__(self, system: System, node: str, random: Random, timeout_s: float) -> None:
        """Flip a bit, as soon as the node's group is whole and the node has a table file."""
        self._system, self._node, self._random = system, node, random
        self._flip(timeout_s)

    def __str__(self) -> str:
        table, offset, bit, _ = self._place
        return f"bit {bit} of byte {offset} in {table.parent.name}/{table.name}"

    def until_healed(self, timeout_s: float) -> str:
        """Wait, and return a remark. `timeout_s`: beyond the time until scrubbing begins."""
        while True:
            if self._place.table.exists() and not self._is_met():
                self._system.kill(self._node)  # its cache may have the block, and it reads an index only once
                self._system.wait_until_serving(timeout_s)
                if not (self._place.is_in_rows or self._is_met()):
                    with contextlib.suppress(FileNotFoundError):
                        self._place.flip()
            if self._place.is_in_rows or self._is_met():
                _until(self._why_unhealed, SCRUB_EVERY_S + timeout_s, f"{self} of {self._node} is not healed")
            if self._is_met():
                return f"{self} was met, and is healed"
            self._flip(timeout_s)  # nothing reads that bit, or a compaction had passed it already

    def _flip(self, timeout_s: float) -> None:
        _until(lambda: self._why_not_whole() or self._try_to_flip(), timeout_s, f"no bit of {self._node} can flip")

    def _try_to_flip(self) -> str:
        """Return why no bit has flipped; "" if one has."""
        folder = self._system.data_dir / self._node
        if len(engines := list(folder.glob("engine*"))) != 1:
            return "it still has a former database"
        try:
            sizes = {table: size for table in sorted(engines[0].glob("*.sst")) if (size := table.stat().st_size)}
            if not sizes:
                self._system.kill(self._node)  # its start writes the log into one
                return "it has no table file"
            (table,) = self._random.choices(list(sizes), list(sizes.values()))
            data = table.read_bytes()
            if (end_of_rows := _end_of_rows(data)) is None:
                return f"{table.name} is being written"
            offset = int(self._random.random() * len(data))
            self._place = _Place(table, offset, self._random.randrange(8), offset < end_of_rows)
            self._mentioned = self._mentions(table)
            self._place.flip()
        except FileNotFoundError:
            return "a compaction has removed the file"
        return ""

    def _is_met(self) -> bool:
        """Return whether the node has logged an error with the file's name. Its counters end with each restart."""
        return self._mentions(self._place.table) > self._mentioned

    def _mentions(self, table: Path) -> int:
        logs = (self._system.data_dir / LOG_FOLDER).glob(f"{self._node}.*")
        return sum(log.read_bytes().count(f"{table.parent.name}/{table.name}".encode()) for log in logs)

    def _why_unhealed(self) -> str:
        return "the file is still there" if self._place.table.exists() else self._why_not_whole()

    def _why_not_whole(self) -> str:
        group = self._node.rpartition("-")[0]
        return "; ".join(
            f"{name} {state['state']}: {alarms_of(state) or state.get('reason', '')}"
            for name, state in self._system.replicas().items()
            if name.startswith(f"{group}-") and (state["state"] != "voting" or alarms_of(state))
        )


def _end_of_rows(table: bytes) -> int | None:
    """Return the size of the blocks of rows, with which a table file begins; None if it is unfinished."""
    if (at := table.rfind(_DATA_SIZE)) < 0:
        return None
    size = 0
    for place, byte in enumerate(table[at + len(_DATA_SIZE) :]):  # a varint
        size |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            return size
    return None


def _until(obstacle: Callable[[], str], timeout_s: float, failure: str) -> None:
    deadline = time.monotonic() + timeout_s
    while why := obstacle():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{failure} after {timeout_s:.0f} s: {why}")
        _WAIT.wait(_POLL_S)
