"""A table file that is written beside a database, and then ingested as it is. An engine has one at a time."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from rocksdict import Options, SstFileWriter

from ...replica.state.engine import EngineFailed

UNFINISHED_FILE = "UNFINISHED"


@dataclass(eq=False)
class RocksTableFile:
    """Implements `TableFile` in an engine's folder.

    `ingest`: adds a finished file to the database. `refusal`: see `EngineSpace`.
    """

    _folder: Path
    _options: Options
    _ingest: Callable[[Path], None]
    _refusal: Callable[[str, str], EngineFailed]
    nbytes: int = 0
    _writer: SstFileWriter | None = None  # from the first row on: RocksDB refuses a file without rows

    def add(self, keys: Iterable[bytes], values: list[bytes]) -> None:
        if not values:
            return
        try:
            if self._writer is None:
                # Not just overwritten: after a failed ingestion it may be another name of one of the database's files.
                (self._folder / UNFINISHED_FILE).unlink(missing_ok=True)
                self._writer = SstFileWriter(self._options)
                self._writer.open(str(self._folder / UNFINISHED_FILE))
            deque(map(self._writer.__setitem__, keys, values), maxlen=0)  # a loop that runs in C
        except Exception as error:  # rocksdict raises plain Exception
            raise self._refusal(f"RocksDB failed to write a table file: {error}", str(error)) from None
        self.nbytes = self._writer.file_size()

    def ingest(self) -> None:
        if self._writer is None:
            return
        try:
            self._writer.finish()
            self._ingest(self._folder / UNFINISHED_FILE)
        except EngineFailed:
            raise
        except Exception as error:
            raise self._refusal(f"RocksDB failed to ingest a table file: {error}", str(error)) from None
        finally:
            self.discard()

    def discard(self) -> None:
        if self._writer is not None:
            self._writer = None
            remove_unfinished(self._folder)


def remove_unfinished(folder: Path) -> None:
    """Remove the file that was being written. If the disk fails, the next start does it."""
    with contextlib.suppress(OSError):
        (folder / UNFINISHED_FILE).unlink(missing_ok=True)
