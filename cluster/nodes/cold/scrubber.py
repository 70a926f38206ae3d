"""The scrubber of a cold node: reads everything on its disks, so that damage is found while there are good copies.

In each round it goes through the files by name: tail, head, name, and each block against the file's own index
(`file_layout.py`). Damage joins the repair queue. So do files that all other replicas have and this node lacks. A file
that only one of them has may be garbage whose removal that node has missed, and is left to the sink.

It has the lowest priority: threads and a rate limit of its own. Before each step it waits while reads are in progress,
for a second at most, so that it makes progress under any load. It reads from the disk, which is what is to be checked,
not from the page cache, and leaves nothing there. Its progress survives a restart.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from ...base.status.cold import FinishedRound, RunningRound, ScrubStatus
from ...base.support.backoff import Backoff
from ...errors import Corrupt, TimeTierError
from ...infra.transports.base import CallError
from ...model.blocks.block import checksum
from ...model.config import defaults
from ...model.messages import FileList, unpack_i64
from ...model.messages import Files as FilesAnswer
from .context import ColdContext
from .file_layout import GUESSED_TAIL_BYTES, Piece, parts_to_read
from .file_store import FileStore
from .file_system import FileSystem, read_file, replace_file
from .repair import MISSING, DiskWork, OwnCopy, Repair, layout_of
from .repair_log import RepairKey
from .repair_queue import MAX_REPAIRS, RepairQueue

STATE_FILE = "scrub.json"
_MAX_STATE_BYTES = 64 << 10
USUAL_MB_PER_S = defaults.COLD_SCRUB_MB_PER_S  # of a requested round if the configured rate is 0
_STEP_BYTES = 1 << 20
_MAX_WAIT_S = 1.0  # maximum wait of a step for reads
_POLL_S = 0.01
_BURST_S = 0.1  # of idle time that may be made up for
_TASK = "scrub"
_STEP_WITHIN_S = 6 * 3_600.0  # for a read at the lowest rate, or the comparison of all names with the peers
_SAVE_EVERY_S = 10.0
_PEER_TIMEOUT_S = 10.0
_PAGE = 1_000

logger = logging.getLogger(__name__)


class ScrubSettings(NamedTuple):
    """Settings of the scrubber. `mb_per_s`: 0 starts no round automatically.

    `every_s`: from one round's start to the next.

    `grace_s`: minimum age of a file that counts as missing if all other replicas have it: a younger one may still be
    being written.
    """

    mb_per_s: float
    every_s: float = defaults.COLD_SCRUB_EVERY_S
    grace_s: float = 600.0


class ScrubRound(msgspec.Struct):
    """One pass over all files. Times in seconds since 1970; `ended_at`: 0 while it runs.

    `cursor`: the last file that is done. `until`: the last file that existed when the round began, "" for no bound.
    `files`, `nbytes`: done. `found`: damaged places and missing files; `repaired`: how many of these; `errors`: files
    that could not be read. `compared`: files missing here were looked for. `mb_per_s`: the rate of this round, 0 for
    that of the configuration.
    """

    began_at: float
    ended_at: float = 0.0
    cursor: str = ""
    until: str = ""
    files: int = 0
    nbytes: int = 0
    found: int = 0
    repaired: int = 0
    errors: int = 0
    compared: bool = False
    mb_per_s: float = 0.0

    def progress(self, files: int, nbytes: int, mb_per_s: float) -> RunningRound:
        """Return the figures that `status` shows of a round in progress. `files`, `nbytes`: of all files."""
        return {
            "began_at": round(self.began_at, 3),
            "files": self.files,
            "files_total": max(files, self.files),
            "bytes": self.nbytes,
            "bytes_total": max(nbytes, self.nbytes),
            "mb_per_s": round(mb_per_s, 3),
            "found": self.found,
            "repaired": self.repaired,
            "errors": self.errors,
        }

    def figures(self) -> FinishedRound:
        """Return the figures that `status` shows of a finished round."""
        return {
            "began_at": round(self.began_at, 3),
            "ended_at": round(self.ended_at, 3),
            "seconds": round(self.ended_at - self.began_at, 3),
            "files": self.files,
            "bytes": self.nbytes,
            "found": self.found,
            "repaired": self.repaired,
            "errors": self.errors,
        }


class _ScrubState(msgspec.Struct):
    """What the scrubber stores, to resume after a restart. `next_at`: when the next round is due.

    That is in seconds since 1970, 0 if not planned yet. `now`: the round in progress.
    """

    next_at: float = 0.0
    now: ScrubRound | None = None
    last: ScrubRound | None = None


class Scrubber:
    """Checks the files of one node.

    `share`: fraction of `every_s` after which the very first round begins. It differs between replicas, so that they
    are not busy at once.
    """

    def __init__(self, node: ColdContext, repairs: RepairQueue, settings: ScrubSettings, share: float) -> None:
        self._node = node
        self.settings = settings
        self._repairs = repairs
        self._share = share
        self._state = _ScrubState()
        self._found: set[RepairKey] = set()  # in the last round, and still to be repaired
        self._asked = asyncio.Event()
        self._free_at = 0.0  # monotonic seconds from which on the rate allows more
        self._saved_at = 0.0
        self._began = (0.0, 0)  # monotonic seconds, and bytes done, when this process took up the round
        self._is_waiting = False
        self._is_started = self._has_saved_plan = False

    async def start(self) -> None:
        """Start, and resume an unfinished round."""
        store, files = self._node.store, self._node.files
        try:
            self._state = await self._node.upkeep.run(lambda: _read_state(files, store.folder))
        except (OSError, TimeTierError) as error:
            logger.error("%s: the state of scrubbing can't be read: %s", self._node.name, error)
        self._plan()
        self._repairs.on_end = self._repaired
        self._is_started = True
        scrub, backoff = partial(self._scrub, DiskWork(store, self._node.upkeep)), Backoff(_SAVE_EVERY_S, _SAVE_EVERY_S)
        self._node.tasks.repeat(_TASK, scrub, wake=self._asked, backoff=backoff, within_s=_STEP_WITHIN_S)

    async def stop(self) -> None:
        """Save the progress, after the node's tasks have ended."""
        if self._is_started:
            await self._save()

    def begin(self, mb_per_s: float = 0.0) -> None:
        """Start a round at once, or continue the one in progress, at the configured rate or another."""
        rate = mb_per_s or (0.0 if self.settings.mb_per_s else USUAL_MB_PER_S)
        if self._state.now is None:
            self._state.now = ScrubRound(self._node.wall_s(), mb_per_s=rate)
        elif rate:
            self._state.now.mb_per_s = rate
        self._asked.set()

    def status(self) -> ScrubStatus:
        """Return the progress of the current round, the figures of the last one, and when the next one begins."""
        state = self._state
        now = state.now
        idle = "waiting" if self.settings.mb_per_s else "off"
        figures: ScrubStatus = {
            "state": ("paused" if self._is_waiting else "running") if now and self._rate() else idle,
            "mb_per_s_limit": self._rate(),
            "next_at": round(state.next_at, 3) if self.settings.mb_per_s else None,
            "last": state.last.figures() if state.last else None,
        }
        if now is not None:
            figures["round"] = now.progress(*self._node.store.totals(), self._speed(now))
        return figures

    # ------------------------------------------------------------ rounds

    def _rate(self) -> float:
        now = self._state.now
        return (now.mb_per_s if now is not None else 0.0) or self.settings.mb_per_s

    def _speed(self, now: ScrubRound) -> float:
        """Return the speed in MB/s of this process's part of the round."""
        began_s, before = self._began
        return (now.nbytes - before) / max(self._node.clock() - began_s, 1e-3) / 1e6 if began_s else 0.0

    def _plan(self) -> None:
        """Set when the next round is due, also if the clock was set back meanwhile."""
        now, every_s = self._node.wall_s(), self.settings.every_s
        if not self._state.next_at:
            self._state.next_at = now + every_s * self._share
        self._state.next_at = min(self._state.next_at, now + every_s)

    async def _scrub(self, work: DiskWork) -> float:
        """Do the round that is due. Return the pause until the next."""
        if not self._has_saved_plan:
            self._has_saved_plan = True
            await self._save()
        self._asked.clear()
        if self._state.now is None or not self._rate():
            wait_s = self._state.next_at - self._node.wall_s() if self.settings.mb_per_s else math.inf
            if wait_s > 0:
                return wait_s
            self.begin()
        try:
            await self._round(work)
        except TimeTierError as error:  # the node does not serve at the moment
            logger.warning("%s: scrubbing is postponed: %s", self._node.name, error)
            raise
        return 0.0

    async def _round(self, work: DiskWork) -> None:
        now = self._state.now
        assert now is not None, "a round was begun"
        self._found = {one for one in self._found if one in self._repairs}
        self._began = self._node.clock(), now.nbytes
        if not now.compared:
            now.compared = await self._compare(work.store, now)
        if not now.cursor:
            now.until = work.store.last_name()
        more = True
        while more:
            names, more = work.store.list_files(now.cursor, _PAGE)
            for entry in names:
                if entry.name > now.until > "":  # the sink names its files by time: else a round might never end
                    more = False
                    break
                start = now.nbytes
                await self._check(work, now, entry.name, entry.size)
                now.cursor, now.files = entry.name, now.files + 1
                now.nbytes = start + entry.size
                if self._node.clock() >= self._saved_at + _SAVE_EVERY_S:
                    await self._save()
        if not now.compared:
            now.compared = await self._compare(work.store, now)
        now.ended_at = self._node.wall_s()
        self._node.counters.add("scrub_rounds")
        self._state.now, self._state.last = None, now
        self._state.next_at = max(now.began_at + self.settings.every_s, now.ended_at)
        self._plan()
        await self._save()
        logger.info(
            "%s: scrubbed %d files of %d bytes, found %d damaged places",
            self._node.name,
            now.files,
            now.nbytes,
            now.found,
        )

    async def _save(self) -> None:
        store, files = self._node.store, self._node.files
        self._saved_at = self._node.clock()
        try:
            await self._node.upkeep.run(lambda: _write_state(files, store.folder, self._state))
        except (OSError, TimeTierError) as error:
            logger.error("%s: the state of scrubbing can't be written: %s", self._node.name, error)

    # ------------------------------------------------------------ one file

    async def _check(self, work: DiskWork, now: ScrubRound, file: str, size: int) -> None:
        """Read one file, and queue repairs of its damage."""
        try:
            await self._wait_for_turn(min(size, GUESSED_TAIL_BYTES))
            layout = await layout_of(OwnCopy(work, file), file)
            for run in parts_to_read(layout, _STEP_BYTES):
                length = run[-1].end - run[0].offset
                await self._wait_for_turn(length)
                for piece in await work.on_file(file, lambda store, run=run: _damaged(store, file, run)):  # type: ignore[misc]
                    self._report(now, Repair(file, piece.offset, piece.length, piece.crc, False))
                now.nbytes += length
                self._node.counters.add("scrub_bytes", length)
        except Corrupt as error:
            # A file that the index lacks too was removed meanwhile.
            if error.fields.get("reason") != MISSING or work.store.disk_of(file) is not None:
                self._report(now, Repair.of_file(file))
        except TimeTierError as error:
            now.errors += 1
            self._node.counters.add("scrub_errors")
            logger.warning("%s: %s was not scrubbed: %s", self._node.name, file, error)
        else:
            self._node.counters.add("scrub_files")

    def _report(self, now: ScrubRound, repair: Repair) -> None:
        if repair.place in self._found:
            return
        now.found += 1
        self._node.counters.add("scrub_found")
        if self._repairs.add(repair) and len(self._found) < MAX_REPAIRS:
            self._found.add(repair.place)

    def _repaired(self, place: RepairKey, repaired: bool) -> None:
        round_ = self._state.now or self._state.last
        if place in self._found:
            self._found.discard(place)
            if round_ is not None:
                round_.repaired += repaired

    async def _wait_for_turn(self, nbytes: int) -> None:
        """Wait until no reads are pending, and the rate allows `nbytes`."""
        self._node.tasks.note_progress(_TASK)
        deadline = self._node.clock() + _MAX_WAIT_S
        while self._node.reads.waiting and self._node.clock() < deadline:
            self._is_waiting = True
            await asyncio.sleep(_POLL_S)
        self._is_waiting = False
        now = self._node.clock()
        self._free_at = max(self._free_at, now - _BURST_S) + nbytes / (self._rate() * 1e6)
        if self._free_at > now:
            await asyncio.sleep(self._free_at - now)

    # ------------------------------------------------------------ what is missing

    async def _compare(self, store: FileStore, now: ScrubRound) -> bool:
        """Queue files that all other replicas have and this one lacks. Return False if one of them does not respond."""
        peers = self._node.peers()
        cursor, more = "", True
        while more and len(peers) > 1:
            pages = [await self._list_of(peer, cursor) for peer in peers]
            if any(page is None for page in pages):
                logger.info("%s: not all other replicas list their files: skipping the comparison", self._node.name)
                return False
            lists = [page for page in pages if page is not None]
            # Only up to where all of them have listed: beyond that a name may be on one's next page.
            ends = [max(names) for names, has_more in lists if has_more]
            cursor, more = min(ends, default=""), bool(ends)
            for file in sorted(set.intersection(*(set(names) for names, _ in lists))):
                sizes = {names[file][0] for names, _ in lists}
                young = min(names[file][1] for names, _ in lists) < self.settings.grace_s
                if len(sizes) == 1 and not young and (not more or file <= cursor) and _is_missing(store, file):
                    self._report(now, Repair.of_file(file, sure=False))
        return True

    async def _list_of(self, peer: str, cursor: str) -> tuple[dict[str, tuple[int, int]], bool] | None:
        """Return ({name: (size, age in seconds)}, whether there are more) of a peer's files after `cursor`.

        Returns None if the peer does not respond.
        """
        try:
            answer = await self._node.transport.call(peer, FileList(cursor), _PEER_TIMEOUT_S)
        except (CallError, TimeoutError):
            return None
        if not isinstance(answer, FilesAnswer):
            return None
        facts = zip(unpack_i64(answer.sizes), unpack_i64(answer.ages_s), strict=True)
        return dict(zip(answer.names, facts, strict=True)), answer.more and bool(answer.names)


def _damaged(store: FileStore, file: str, run: list[Piece]) -> list[Piece]:
    """Return the damaged ones of neighbouring pieces of a file."""
    start = run[0].offset
    _, data = store.read_from_disk(file, start, run[-1].end - start)
    view = memoryview(data)
    return [piece for piece in run if not piece.fits(view[piece.offset - start : piece.end - start])]


def _is_missing(store: FileStore, file: str) -> bool:
    """Return whether the file is on no disk, and would be found if it were."""
    try:
        store.find(file)
    except Corrupt:
        return True
    except TimeTierError:
        return False  # it may be on a disk that is out
    return False


def _read_state(files: FileSystem, folder: Path) -> _ScrubState:
    """Return the state last saved; a new one if there is none, or it is damaged. Raises OSError."""
    data = read_file(files, folder / STATE_FILE, _MAX_STATE_BYTES)
    try:
        found = json.loads(data or b"{}")
        body = msgspec.json.encode(found.get("state"))
        if found.get("crc") == checksum(body):
            return msgspec.json.decode(body, type=_ScrubState)
    except (ValueError, AttributeError, msgspec.MsgspecError):
        return _ScrubState()  # then a round starts over, which only costs time
    return _ScrubState()


def _write_state(files: FileSystem, folder: Path, state: _ScrubState) -> None:
    """Save the state. Raises OSError."""
    body = msgspec.to_builtins(state)
    crc = checksum(msgspec.json.encode(body))
    replace_file(files, folder / STATE_FILE, msgspec.json.encode({"state": body, "crc": crc}))
