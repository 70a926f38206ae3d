"""Checks the files of a group in an object store for damage, which only a backup can repair.

Reading everything costs money, the store checks its own disks, and there is no second copy to repair from. So a round
begins only on request, and does not survive a restart of the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from ...base.status.cold import FailingRepair, FileChecks, ScrubStatus
from ...base.support.counters import Counters
from ...base.support.task_runner import TaskRunner
from ...errors import Corrupt, TimeTierError
from .damage_record import WHOLE_FILE, DamageRecord
from .file_layout import parts_to_read
from .object_files import JOINED_BYTES, ObjectFiles
from .repair import MISSING
from .scrubber import USUAL_MB_PER_S, ScrubRound

_SHOWN = 5

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class ObjectScrubber:
    """The scrubber of one node."""

    _name: str
    _files: ObjectFiles
    _damage: DamageRecord
    _counters: Counters
    _tasks: TaskRunner
    _wall_s: Callable[[], float]
    _now: ScrubRound | None = None
    _last: ScrubRound | None = None

    def begin(self, mb_per_s: float) -> None:
        """Start a round, or continue the current one, at this rate; 0 for the usual one."""
        if self._now is None:
            self._now = ScrubRound(self._wall_s(), mb_per_s=USUAL_MB_PER_S)
            self._tasks.spawn("scrub", self._round(self._now))
        if mb_per_s > 0:
            self._now.mb_per_s = mb_per_s

    def status(self, files: int, nbytes: int) -> FileChecks:
        """Return `scrub` and `repairs` as a node with disks does. `files`, `nbytes`: of the group."""
        now, last, count = self._now, self._last, len(self._damage)
        scrub: ScrubStatus = {
            "state": "running" if now else "off",
            "mb_per_s_limit": now.mb_per_s if now else 0.0,
            "next_at": None,
            "last": last.figures() if last else None,
        }
        if now is not None:
            scrub["round"] = now.progress(files, nbytes, now.nbytes / max(self._wall_s() - now.began_at, 1e-3) / 1e6)
        shown: list[FailingRepair] = [
            {"file": file, "offset": offset, "attempts": 0, "next_s": 0.0, "reason": f"{why}; there is no other copy"}
            for (file, offset), why in list(self._damage.reasons.items())[:_SHOWN]
        ]
        return {"scrub": scrub, "repairs": {"queued": count, "failing": count, "oldest_s": 0.0, "last_reasons": shown}}

    def alarms(self) -> list[str]:
        """Return conditions that need an operator."""
        files = self._damage.files()
        if not files:
            return []
        return [
            f"files in the object store are damaged or lost: {len(files)}, such as {files[0]}: put them back with "
            "`timetier repair --from-backup URI`"
        ]

    async def _round(self, now: ScrubRound) -> None:
        try:
            more = True
            while more:
                entries, more = await self._files.list_files(now.cursor)
                for entry in entries:
                    done = now.nbytes
                    await self._check(now, entry.name)
                    now.cursor, now.files, now.nbytes = entry.name, now.files + 1, done + entry.size
        except TimeTierError as error:
            now.errors += 1
            logger.warning("%s: scrubbing has ended early: %s", self._name, error)
        finally:
            now.ended_at = self._wall_s()
            self._now, self._last = None, now
        self._counters.add("scrub_rounds")

    async def _check(self, now: ScrubRound, file: str) -> None:
        found: dict[int, str] = {}
        try:
            for run in parts_to_read(await self._files.layout(file), JOINED_BYTES):
                start, length = run[0].offset, run[-1].end - run[0].offset
                await asyncio.sleep(length / (now.mb_per_s * 1e6))
                data = (await self._files.read(file, start, length)).data
                for piece in run:
                    if not piece.fits(data[piece.offset - start : piece.end - start]):
                        found[piece.offset] = f"{file}: {piece.length} bytes at {piece.offset} have a wrong checksum"
                now.nbytes += length
                self._counters.add("scrub_bytes", length)
        except Corrupt as error:
            if error.fields.get("reason") == MISSING:  # only the links tell whether it was rightly removed
                return
            found[WHOLE_FILE] = f"{file}: {error.message}"
        except TimeTierError as error:
            now.errors += 1
            self._counters.add("scrub_errors")
            logger.warning("%s: %s was not scrubbed: %s", self._name, file, error)
            return
        self._damage.note({(file, offset): reason for offset, reason in found.items()})
        if not found:
            self._damage.forget_files([file])
        now.found += len(found)
        self._counters.add("scrub_found", len(found))
        self._counters.add("scrub_files")
