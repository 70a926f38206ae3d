"""How far the files of a database are scrubbed.

It is kept in the file `CONDITION` without an fsync. If that is lost, a scrub begins anew.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import ClassVar

import msgspec

from ...gates import Gate

CONDITION_FILE = "CONDITION"
CONDITIONS = Gate(5)  # the file need not wait for it: an earlier release ignores it


class Condition(msgspec.Struct):
    """`began_us`, `ended_us`: of the latest scrubbing round to begin, and to end; 0 for none.

    `cursor`: where the present round goes on, None between two. `bytes_read`: by that round, before compression.
    """

    gate: ClassVar[Gate] = CONDITIONS

    began_us: int = 0
    ended_us: int = 0
    cursor: bytes | None = None
    bytes_read: int = 0


def read_condition(folder: Path) -> Condition:
    """Return the condition of the database in a folder."""
    try:
        return msgspec.json.decode((folder / CONDITION_FILE).read_bytes(), type=Condition)
    except (OSError, ValueError, msgspec.MsgspecError):
        return Condition()


def write_condition(folder: Path, condition: Condition) -> None:
    """Save it. Errors of the disk are ignored."""
    with contextlib.suppress(OSError):
        (folder / CONDITION_FILE).write_bytes(msgspec.json.encode(condition))
