"""What a replica has taken out of service after an unexpected error (*pure*).

All replicas apply the same entries, so a bug that one entry triggers hits all of them, at every start. If that ended
their boots, one call would stop a whole group. So only the timeline that the work was for goes into *quarantine*; if
that is a system timeline, its bucket goes, since each read there depends on the links.

For that timeline the replica behaves as if it had crashed: it drops what it has in memory, saves nothing of it, and
neither votes nor answers. What is on disk is what a crash could have left, with one exception: an error between writes
that belong together (`ReplicaState.is_half_written`). Then the pending batch must not reach the disk, so the boot ends,
and the next one begins with the quarantine in force. It is kept in memory only: a restart of the node tries again.

The replica abstains in the same way for the timelines that it has lost in a damaged block (`lost_timelines.py`).
"""

from __future__ import annotations

import logging
import traceback
from itertools import islice

from ....base.support.key_ranges import KeyRange, covers, within
from ....errors import Corrupt, Unavailable
from ....model.keys import bucket_of, bucket_prefix, is_system, main_table, owner_text, split_timeline, system_timeline
from ....model.messages import Lost
from .engine import EngineFailed
from .lost_timelines import with_their_buckets

logger = logging.getLogger(__name__)

MAX_TIMELINES = 1_000  # beyond these, whole buckets go: their number is fixed
ALARMS_SHOWN = 10
_REASON_CHARACTERS = 200
_NO_OWNER = system_timeline(0)[4:]


def is_node_failure(error: Exception) -> bool:
    """Return whether an error comes from the engine, the disk or the memory, and not from the work that hit it."""
    return isinstance(error, EngineFailed | Corrupt | OSError | MemoryError)


class Quarantine:
    """The quarantine of one node, through all boots of its replica.

    `keys`: the error, by timeline; a system timeline stands for its bucket. `maintenance`: the same by the name of
    background work that belongs to no timeline. `lost`: what the present boot has lost. `lost_keys`: all that is out of
    service for that.
    """

    def __init__(self) -> None:
        self.keys: dict[bytes, str] = {}
        self.maintenance: dict[str, str] = {}
        self.lost = Lost()
        self.lost_keys: list[KeyRange] = []

    def __len__(self) -> int:
        return len(self.keys) + len(self.maintenance) + len(self.lost_keys)

    @property
    def has_timelines(self) -> bool:
        """Whether any timeline is out of service."""
        return bool(self.keys or self.lost_keys)

    def lose(self, lost: Lost, buckets: int) -> None:
        """Set what is lost, in a cluster with so many buckets."""
        self.lost, self.lost_keys = lost, with_their_buckets(lost.items, buckets)

    def has_lost(self, key: bytes) -> bool:
        """Return whether a timeline is lost, or the links of its bucket are."""
        return bool(self.lost_keys) and covers(self.lost_keys, key)

    def covers(self, key: bytes) -> bool:
        """Return whether a timeline is in quarantine, alone or with its bucket."""
        if self.lost_keys and covers(self.lost_keys, key):
            return True
        return bool(self.keys) and (key in self.keys or self.covers_bucket(key))

    def covers_bucket(self, prefix: bytes) -> bool:
        """Return whether the bucket that a key begins with is in quarantine as a whole."""
        return prefix[:4] + _NO_OWNER in self.keys or self.has_lost(prefix[:4] + _NO_OWNER)

    def covers_any_in(self, bucket: int) -> bool:
        """Return whether any timeline of a bucket is in quarantine."""
        return any(bucket_of(key) == bucket for key in self.keys) or self.has_lost_any_in(bucket)

    def has_lost_any_in(self, bucket: int) -> bool:
        return bool(within(self.lost_keys, bucket_prefix(bucket), bucket_prefix(bucket + 1)))

    def require_free(self, key: bytes) -> None:
        """Raise Unavailable if a timeline is in quarantine."""
        if self.has_lost(key):
            raise Unavailable(f"{subject_of(key)} was in a damaged block of this replica: see `timetier status`")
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
        return [*map(subject_of, islice(self.keys, ALARMS_SHOWN))]

    def _about(self, key: bytes) -> str:
        return f"{subject_of(key)} is in quarantine until the node restarts, after an error: {self.keys[key]}"

    def _about_task(self, name: str) -> str:
        return f"{name} is suspended until the node restarts, after an error: {self.maintenance[name]}"


def subject_of(key: bytes) -> str:
    """Return how an alarm names a timeline."""
    if is_system(key):
        return f"bucket {bucket_of(key)}"
    _, table, owner = split_timeline(key)
    return f"timeline of owner {owner_text(owner)} in table {owner_text(main_table(table))}"


def _reason(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:_REASON_CHARACTERS]


def _log(text: str, error: Exception) -> None:
    # As text: the frames of a traceback may hold an iterator, which keeps the lock of a closed database.
    logger.error("%s\n%s", text, "".join(traceback.format_exception(error)).rstrip())
