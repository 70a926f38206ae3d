"""The sizes of RocksDB's write buffers, files and levels: for speed, or for small steps near a full disk (*pure*).

A compaction writes its output before its input goes, so it needs room for all that it keeps. In the usual shape, any
compaction takes all of level 0 and the level below it, which may be many times the reserve of a full disk. And once the
disk is full, it is too late to change that. So the tree gets the tight shape while there is still room for the change.
"""

from __future__ import annotations

from typing import NamedTuple

# A write buffer is split into this many memtables, which are flushed to one file. A row's position in a memtable of 2
# MiB is found in the processor's caches: 1,000 writes cost 30 % less in RocksDB than with memtables of 8 MiB, and half
# of what they cost with one of 32 MiB. Reads search each memtable, which costs less than the variance of their
# duration.
MEMTABLES = 16

# This many flushed files are merged into the others at once, as each merge rewrites much of what is there: with 4, the
# default, merging takes as much processor time as writing the rows, with 16 a third of that. Reads search each file,
# which makes a scan a quarter slower. Writes are slowed down, or stopped, when merging falls far behind.
_FILES_TO_MERGE, _FILES_THAT_SLOW, _FILES_THAT_STOP = 16, 40, 64
_FLUSHED_BYTES = 16 << 20  # files are also merged when they are as large as `_FILES_TO_MERGE` files of this size
_FILE_BYTES, _STEP_BYTES = 64 << 20, 1_600 << 20  # RocksDB's defaults

# Replicas get the same writes, so all would merge at the same moment, and no majority would have a free disk.
_MORE_FILES = (0, 3, -3)  # by replica

_FILES_IN_RESERVE = 16  # of the tight shape, whose largest step then takes about half of the reserve
_LEAST_BYTES = MEMTABLES * (64 << 10)  # RocksDB has no smaller memtables


class TreeShape(NamedTuple):
    """`top_bytes`: of the level below level 0. `step_bytes`: after these, a compaction takes no further file."""

    buffer_bytes: int
    files_to_merge: int
    files_that_slow: int
    files_that_stop: int
    top_bytes: int
    file_bytes: int = _FILE_BYTES
    step_bytes: int = _STEP_BYTES

    @staticmethod
    def usual(buffer_bytes: int, replica: int) -> TreeShape:
        """Return the shape for a disk with room."""
        files = _FILES_TO_MERGE + _MORE_FILES[replica % len(_MORE_FILES)]
        return TreeShape(buffer_bytes, files, _FILES_THAT_SLOW, _FILES_THAT_STOP, files * _FLUSHED_BYTES)

    def tight(self, reserve_bytes: int) -> TreeShape:
        """Return the shape in which each step of a compaction fits into a disk's reserve.

        Writes are slowed down early, but stopped no earlier: that would block the node while the tree changes.
        """
        file_bytes = min(max(reserve_bytes // _FILES_IN_RESERVE, _LEAST_BYTES), self.file_bytes)
        return self._replace(
            buffer_bytes=min(self.buffer_bytes, file_bytes),
            files_to_merge=2,
            files_that_slow=4,
            top_bytes=2 * file_bytes,
            file_bytes=file_bytes,
            step_bytes=2 * file_bytes,
        )

    def options(self) -> dict[str, str]:
        """Return it as options of an open database."""
        values = {
            "write_buffer_size": self.buffer_bytes // MEMTABLES,
            "level0_file_num_compaction_trigger": self.files_to_merge,
            "level0_slowdown_writes_trigger": self.files_that_slow,
            "level0_stop_writes_trigger": self.files_that_stop,
            "max_bytes_for_level_base": self.top_bytes,
            "target_file_size_base": self.file_bytes,
            "max_compaction_bytes": self.step_bytes,
        }
        return {name: str(value) for name, value in values.items()}
