"""How far the files of a database are scrubbed.

It is kept in the file `CONDITION` without an fsync. If that is lost, a round begins anew.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import msgspec

PROGRESS_FILE = "CONDITION"

# Release 0.7 has stored a key as its cursor. No key begins with a digit, so such a round begins anew.
_CURSOR = re.compile(rb"(\d+) (\d+)")


class ScrubProgress(msgspec.Struct):
    """`began_us`, `ended_us`: of the latest scrubbing round to begin, and to end; 0 for none.

    `cursor`: where the present round goes on, None between two. `bytes_read`: of table files, by that round.
    """

    began_us: int = 0
    ended_us: int = 0
    cursor: bytes | None = None
    bytes_read: int = 0

    def position(self) -> tuple[int, int] | None:
        """Return the number of the table at which the round goes on, and the offset in it; None for the beginning."""
        found = _CURSOR.fullmatch(self.cursor or b"")
        return None if found is None else (int(found[1]), int(found[2]))

    def move_to(self, table: int, offset: int) -> None:
        """Set the position."""
        self.cursor = b"%d %d" % (table, offset)


def read_progress(folder: Path) -> ScrubProgress:
    """Return the progress of the database in a folder."""
    try:
        return msgspec.json.decode((folder / PROGRESS_FILE).read_bytes(), type=ScrubProgress)
    except (OSError, ValueError, msgspec.MsgspecError):
        return ScrubProgress()


def write_progress(folder: Path, progress: ScrubProgress) -> None:
    """Save it. Errors of the disk are ignored."""
    with contextlib.suppress(OSError):
        (folder / PROGRESS_FILE).write_bytes(msgspec.json.encode(progress))
