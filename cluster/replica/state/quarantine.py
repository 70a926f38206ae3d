"""What a replica has taken out of service after an unexpected error (*pure*).

All replicas apply the same entries, so a bug that one entry triggers hits all of them, at every start. If that ended
their lives, one call would stop a whole group. So only the timeline that the work was for goes into *quarantine*; if
that is a system timeline, its bucket goes, since each read there depends on the links.

For that timeline the replica behaves as if it had crashed: it drops what it has in memory, saves nothing of it, and
neither votes nor answers. What is on disk is what a crash could have left, with one exception: an error between writes
that belong together (`ReplicaState.is_half_written`). Then the pending batch must not reach the disk, so the life ends,
and the next one begins with the quarantine in force. It is kept in memory only: a restart of the node tries again.

A damaged block is a failure of the node, until the node has decided to serve around it (`storage/life_cycle.py`). From
then on, work that it interrupts is treated like work that a bug has interrupted.
"""

from __future__ import annotations

import logging
import traceback
from itertools import islice

from ...errors import Corrupt, Unavailable
from ...keys import bucket_of, is_system, main_table, owner_text, split_timeline, system_timeline
from .engine import EngineFailed, RowsUnreadable

logger = logging.getLogger(__name__)

MAX_TIMELINES = 1_000  # beyond these, whole buckets go: their number is fixed
ALARMS_SHOWN = 10
_REASON_CHARACTERS = 200
_NO_OWNER = system_timeline(0)[4:]


class Quarantine:
    """The quarantine of one node, through all lives of its replica.

    `keys`: the error, by timeline; a system timeline stands for its bucket. `maintenance`: the same by the name of
    background work that belongs to no timeline. `takes_damage`: the node serves around damaged blocks.
    """

    def __init__(self) -> None:
        self.keys: dict[bytes, str] = {}
        self.maintenance: dict[str, str] = {}
        self.takes_damage = False

    def __len__(self) -> int:
        return len(self.keys) + len(self.maintenance)

    def is_known_damage(self, error: Exception) -> bool:
        """Return whether an error is that of a read in a database which is known to be damaged."""
        return self.takes_damage and isinstance(error, RowsUnreadable)

    def is_node_failure(self, error: Exception) -> bool:
        """Return whether an error comes from the engine, the disk or the memory, and not from the work that hit it."""
        return isinstance(error, EngineFailed | Corrupt | OSError | MemoryError) and not self.is_known_damage(error)

    def covers(self, key: bytes) -> bool:
        """Return whether a timeline is in quarantine, alone or with its bucket."""
        return bool(self.keys) and (key in self.keys or self.covers_bucket(key))

    def covers_bucket(self, prefix: bytes) -> bool:
        """Return whether the bucket that a key begins with is in quarantine as a whole."""
        return prefix[:4] + _NO_OWNER in self.keys

    def require_free(self, key: bytes) -> None:
        """Raise Unavailable if a timeline is in quarantine."""
        if self.covers(key):
            raise Unavailable(self._about(key if key in self.keys else key[:4] + _NO_OWNER))

    def add(self, key: bytes, error: Exception) -> bytes:
        """Record an error of a timeline. Return what goes into quarantine: the timeline, or its system timeline."""
        if len(self.keys) >= MAX_TIMELINES:
            key = key[:4] + _NO_OWNER
            self.keys[key] = "too many timelines have failed"
        else:
            self.keys[key] = _reason(error)
            _log(self._about(key), error)
        return key

    def add_task(self, name: str, error: Exception) -> None:
        """Record an error of background work that belongs to no timeline."""
        self.maintenance[name] = _reason(error)
        _log(self._about_task(name), error)

    def clear(self) -> None:
        """Forget all errors."""
        self.keys.clear()
        self.maintenance.clear()

    def alarms(self) -> list[str]:
        """Return alarms for the node's status: the first errors, and how many others there are."""
        alarms = [*map(self._about_task, self.maintenance), *map(self._about, islice(self.keys, ALARMS_SHOWN))]
        if len(self.keys) > ALARMS_SHOWN:
            alarms.append(f"{len(self.keys) - ALARMS_SHOWN:,} more timelines or buckets are in quarantine")
        return alarms

    def subjects(self) -> list[str]:
        """Return the timelines and buckets that `alarms` names."""
        return [*map(self._subject, islice(self.keys, ALARMS_SHOWN))]

    def _subject(self, key: bytes) -> str:
        if is_system(key):
            return f"bucket {bucket_of(key)}"
        _, table, owner = split_timeline(key)
        return f"timeline of owner {owner_text(owner)} in table {owner_text(main_table(table))}"

    def _about(self, key: bytes) -> str:
        return f"{self._subject(key)} is in quarantine until the node restarts, after an error: {self.keys[key]}"

    def _about_task(self, name: str) -> str:
        return f"{name} is suspended until the node restarts, after an error: {self.maintenance[name]}"


def _reason(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:_REASON_CHARACTERS]


def _log(text: str, error: Exception) -> None:
    # As text: the frames of a traceback may hold an iterator, which keeps the lock of a closed database.
    logger.error("%s\n%s", text, "".join(traceback.format_exception(error)).rstrip())
