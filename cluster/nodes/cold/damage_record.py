"""The damage in an object store that a cold node knows of. It is kept in the node's folder, to outlast restarts.

An entry goes when the bytes were read intact, the file was written anew or removed, or no link names the file any more
(`admin/stored_files.py`). It does not go because a listing lacks the file: that may be the worse damage.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from ...base.support.durable_file import write_durably
from ...base.support.own_folder import OwnFolder

DAMAGE_FILE = "damage.json"
WHOLE_FILE, NO_FILE = -1, -2  # in the place of a block's offset: the file's structure is damaged; it is missing
_MAX_ENTRIES = 1_000

Place = tuple[str, int]
"""A file, and an offset in it."""

logger = logging.getLogger(__name__)


class _DamagedPlace(msgspec.Struct):
    file: str
    offset: int
    reason: str


class DamageRecord:
    """`reasons`: by place; only the methods change it. `folder`: None to keep it in memory."""

    def __init__(self, node: str, folder: Path | None) -> None:
        self._node = node
        self._folder = None if folder is None else OwnFolder(folder)
        self.reasons: dict[Place, str] = {}
        if self._folder is None:
            return
        path = self._folder.path / DAMAGE_FILE
        with suppress(OSError):  # a save tries again, and reports it
            self._folder.open(create=True)
        try:
            if path.exists():
                saved = msgspec.json.decode(path.read_bytes(), type=list[_DamagedPlace])
                self.reasons = {(one.file, one.offset): one.reason for one in saved}
        except (OSError, msgspec.MsgspecError) as error:
            logger.error("%s can't be read (%s): run `timetier scrub --now`", path, error)

    def __len__(self) -> int:
        return len(self.reasons)

    def files(self) -> list[str]:
        """Return the files with damage, by name."""
        return sorted({file for file, _ in self.reasons})

    def note(self, found: Mapping[Place, str]) -> None:
        """Record damage. Beyond the limit it is left to the next check, after the recorded files are repaired."""
        new = [place for place in found if place not in self.reasons][: _MAX_ENTRIES - len(self.reasons)]
        for place in new:
            self.reasons[place] = found[place]
            logger.error("%s: damage in the object store: %s", self._node, found[place])
        if new:
            self._save()

    def forget(self, places: Collection[Place]) -> None:
        """Forget the damage at these places."""
        if [self.reasons.pop(place) for place in places if place in self.reasons]:
            self._save()

    def forget_files(self, files: Collection[str]) -> None:
        """Forget all damage of these files."""
        self.forget([place for place in self.reasons if place[0] in files])

    def _save(self) -> None:
        if self._folder is None:
            return
        entries = [_DamagedPlace(*place, reason) for place, reason in self.reasons.items()]
        try:
            with self._folder.open(create=True).entered() as anchor:
                if entries:
                    write_durably(anchor / DAMAGE_FILE, msgspec.json.encode(entries))
                else:
                    (anchor / DAMAGE_FILE).unlink(missing_ok=True)
        except OSError as error:
            logger.warning("%s can't save the damage that it knows of: %s", self._node, error)
