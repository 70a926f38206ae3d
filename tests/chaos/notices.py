"""What the run tells its clients about sinks, moves, lost files and pace, in files. Times are monotonic seconds."""

from __future__ import annotations

import threading
import time
from pathlib import Path
from typing import Literal

Notice = Literal["sink_began", "move_ended", "pace"]
"""`sink_began`: of the last run that has succeeded. `move_ended`: infinite while buckets move. `pace`: see `Pace`."""


class Notices:
    """The notices in a folder, for any thread of any process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def post(self, notice: Notice, at: float) -> None:
        """Replace a notice atomically."""
        self._write(notice, at)

    def read(self, notice: Notice) -> float:
        """Return the time of a notice, or 0 if it was never posted."""
        return self._read(notice)

    def post_loss(self, file: str, until: float) -> None:
        """Say until when calls may miss a cold file."""
        self._write(f"lost-{file}", until)

    def is_lost(self, file: str) -> bool:
        """Return whether calls may miss a cold file now."""
        return time.monotonic() < self._read(f"lost-{file}")

    def pace(self) -> float:
        """Return the share of the full rate at which clients are to work."""
        return self.read("pace") or 1.0

    def _write(self, name: str, at: float) -> None:
        new = self._folder / f"{name}.{threading.get_ident()}"
        new.write_text(repr(at))
        new.replace(self._folder / name)

    def _read(self, name: str) -> float:
        path = self._folder / name
        return float(path.read_text()) if path.exists() else 0.0
