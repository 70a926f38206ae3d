"""Answers `AskSpace` on a storage node."""

from __future__ import annotations

import asyncio
from pathlib import Path

from ..errors import Unavailable
from ..folder_size import folder_size
from ..messages import Space
from ..paxos.replica import Replica

_DATA = (".sst", ".log", ".blob")  # RocksDB's tables, and its write-ahead log


async def space_used(folder: Path, replica: Replica | None) -> Space:
    """Measure the node's folder, in a thread; it has a few files for each GB. Raises Unavailable."""
    try:
        size = await asyncio.to_thread(folder_size, folder, _DATA)
    except OSError as error:
        raise Unavailable(f"can't measure {folder}: {error.strerror}") from error
    return Space(size.nbytes, size.data_bytes, 0 if replica is None else replica.core.journal.size)
