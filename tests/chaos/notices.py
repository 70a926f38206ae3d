"""What the run tells its clients about sinks, moves and pace, through small files. Times are monotonic seconds."""

from __future__ import annotations

import threading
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
        new = self._folder / f"{notice}.{threading.get_ident()}"
        new.write_text(repr(at))
        new.replace(self._folder / notice)

    def read(self, notice: Notice) -> float:
        """Return the time of a notice, or 0 if it was never posted."""
        path = self._folder / notice
        return float(path.read_text()) if path.exists() else 0.0

    def pace(self) -> float:
        """Return the share of the full rate at which clients are to work."""
        return self.read("pace") or 1.0
