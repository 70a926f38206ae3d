"""Disks that outlive the processes that use them, and lose what was not fsync'd.

`SimDisk` is the disk of one node. It counts operations, so that a crash can occur before or after any of them; it may
be full, slow or broken. It holds the storage engine's folder (`EngineFolder`), the node's identity, and the cold tier's
files (`cold_files.py`).
"""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from timetier.cluster.base.support.key_ranges import KeyRange, covers, union, within
from timetier.cluster.base.support.own_folder import OwnFolder
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.folders.folder_identity import _FIELDS, Identity, Refused, first_fields
from timetier.cluster.nodes.replica.state.engine import EngineFailed, RowsUnreadable
from timetier.cluster.nodes.replica.state.lost_timelines import LOST_KEY
from timetier.cluster.nodes.replica.state.row_kinds import FACT, REDIRECT, STAGED
from timetier.cluster.nodes.replica.state.rows import prefix_end
from timetier.cluster.nodes.replica.state.staging import AREA_BYTES
from timetier.cluster.nodes.replica.upkeep.gaps import note_gaps
from timetier.cluster.nodes.storage.rocksdb.engine import indicates_damage
from timetier.cluster.nodes.storage.rocksdb.wal_recovery import find_gap

from ...helpers.fakes.memory_engine import Batch, BatchingEngine
from .loop import Boot, Crashed

ROOMY_BYTES = 1 << 40
LATELY = 6  # flushed batches that a disk may lose if it acknowledges flushes too early


class Logged(NamedTuple):
    """A batch in the log. `first`: number of its first write."""

    first: int
    rows: Batch

    @property
    def writes(self) -> int:
        """Number of writes in the batch."""
        return len(self.rows)


class SimDisk:
    """The disk of one node. `on_crash` ends the boot that uses it; `power_off` loses what was not synced."""

    def __init__(self, name: str, random: Random) -> None:
        self.name = name
        self.random = random
        self.boot: Boot | None = None
        self.on_crash: Callable[[str], None] = lambda _: None
        self.on_give_up: Callable[[], None] = lambda: None  # the node discards its data
        self.crash_after: int | None = None  # number of points until the planned crash
        self.crash_behind: int | None = None  # number of unflushed batches that triggers a crash
        self.crash_staging: int | None = None  # number of batches with staged rows until the planned crash
        self.full = False
        self.failing = False
        self.complaint = ""  # error of RocksDB on opening a database whose data is intact
        self.replaced = False  # the folder differs from the one that the node left
        self.operations = 0
        self.engines: dict[Path, EngineFolder] = {}
        self.engine = EngineFolder()  # the one opened last
        self.checkpoint: dict[str, bytes] = {}  # files; for this and the next see `engine_files.py`
        self.incoming: dict[str, bytes] = {}
        self.identity: dict[str, Any] | None = None
        self.losable: list[Callable[[], None]] = []  # callbacks of other components that lose unsynced data

    def point(self, boot: Boot, what: str) -> None:
        """Mark a point right before or after an operation. Raises Crashed if the boot ends here, or has ended."""
        if boot.dead or self.boot is not boot:
            raise Crashed
        if self.crash_after is not None:
            self.crash_after -= 1
            if self.crash_after <= 0:
                self.crash_after = None
                self.on_crash(what)
                raise Crashed

    def check(self, boot: Boot, what: str, *, writes: bool = True) -> None:
        """Mark a point before an operation that fails on a broken or full disk. Raises EngineFailed, Crashed."""
        self.operations += 1
        self.point(boot, what)
        if self.failing:
            raise EngineFailed(f"simulated I/O error: {what}")
        if writes and self.full:
            raise EngineFailed(f"simulated full disk: {what}")

    def power_off(self) -> None:
        """Lose what was not synced; any part of it may have reached the disk."""
        for folder in self.engines.values():
            folder.crash(self.random)
        for lose in self.losable:
            lose()

    def free_bytes(self, _: Path) -> int:
        """Return the free space on the disk."""
        return 0 if self.full else ROOMY_BYTES

    def copy_folder(self) -> Folder:
        """Return a copy of the durable content of a storage node's folder, like a backup."""
        return {path: folder.copy() for path, folder in self.engines.items()}, copy.deepcopy(self.identity)

    def put_folder(self, saved: Folder) -> None:
        """Replace the folder by an earlier copy."""
        self.engines, self.identity = saved
        self.replaced = True

    def wipe(self) -> None:
        """Delete everything."""
        self.engines, self.identity = {}, None
        self.checkpoint, self.incoming = {}, {}
        self.replaced = True

    def is_hurt(self) -> bool:
        """Return whether a storage node's data is lost, old or damaged."""
        return self.replaced or any(folder.is_hurt() for folder in self.engines.values())

    def cut_out(self, boot: Boot, path: Path) -> bool:
        """Cut the first bad block out of an engine: each of its rows stays, goes, or is again what it was before."""
        engine = SimEngine(self, boot, path, create=False)
        folder = self.engines[path]
        try:
            gap = folder.bad_blocks[:1]
            facts = {name: row for name, row in folder.synced.items() if name.startswith((FACT, REDIRECT))}
            note_gaps(engine, gap, facts)
            engine.commit()
            engine.sync()
        finally:
            engine.abandon()
        for name in sorted(folder.synced.keys() | folder.former.keys()):
            if covers(gap, name) and not name.startswith(FACT):  # all facts were written just now
                row = self.random.choice([None, folder.former.get(name), folder.synced.get(name)])
                folder.synced.pop(name, None)
                folder.synced.update({} if row is None else {name: row})
        folder.forget_batches()
        del folder.bad_blocks[:1]
        self.point(boot, "cut out")
        return True

    def remove_engine(self, path: Path) -> None:
        """Remove the engine in a folder, if there is one."""
        self.operations += 1
        if self.boot is not None:
            self.point(self.boot, "remove engine")
        self.engines.pop(path, None)


class EngineFolder:
    """The content of an engine's folder.

    `unsynced`: batches that were committed and not yet synced; after a crash, those of them that have reached the disk.
    `damaged`: a record of the log is damaged, so the engine can't be opened. `cut`: flushed batches are missing from
    the log's end. `damaged_rows`: rows that can't be read. `last`: number of the last synced write. `mark`: number of a
    write that is recorded as flushed. `bad_blocks`: ranges that can't be read, but can be cut out. `former`: the last
    rows that were replaced or deleted.
    """

    def __init__(self) -> None:
        self.damaged = self.cut = False
        self.damaged_rows: set[bytes] = set()
        self.bad_blocks: list[KeyRange] = []
        self.synced: dict[bytes, bytes] = {}
        self.former: dict[bytes, bytes] = {}
        self.logged = 0  # batches in the log before the first gap
        self.unsynced: list[Logged] = []
        self.last = self.mark = 0
        self._durable_mark = 0
        self._before: deque[tuple[int, dict[bytes, bytes | None]]] = deque(maxlen=LATELY)  # rows before each batch

    def is_hurt(self) -> bool:
        """Return whether any synced data is damaged or missing."""
        return self.is_beyond_a_cut() or bool(self.bad_blocks) or LOST_KEY in self.synced

    def is_beyond_a_cut(self) -> bool:
        return self.damaged or self.cut or bool(self.damaged_rows)

    def copy(self) -> EngineFolder:
        """Return a copy of the durable part."""
        copied = EngineFolder()
        copied.damaged, copied.damaged_rows = self.damaged, set(self.damaged_rows)
        copied.bad_blocks = list(self.bad_blocks)
        copied.synced, copied.logged, copied.cut = dict(self.synced), self.logged, self.cut
        copied.last, copied.mark, copied._durable_mark = self.last, self.mark, self._durable_mark
        return copied

    def add(self, batch: Batch) -> None:
        """Add a batch that the engine has committed."""
        newest = self.unsynced[-1] if self.unsynced else None
        self.unsynced.append(Logged((newest.first + newest.writes if newest else self.last + 1), batch))

    def settle(self, batches: int) -> None:
        """Make the first `batches` unsynced batches durable."""
        synced = self.synced
        for batch in self.unsynced[:batches]:
            self.logged += 1
            self.last = batch.first + batch.writes - 1
            before: dict[bytes, bytes | None] = {}
            for key, value in batch.rows:
                before.setdefault(key, synced.get(key))
                if key in synced:
                    self.former[key] = synced[key]
                if value is None:
                    synced.pop(key, None)
                else:
                    synced[key] = value
            self._before.append((batch.first, before))
        del self.unsynced[:batches]

    def forget_batches(self) -> None:
        """Move all flushed batches from the log into tables."""
        self._before.clear()

    def crash(self, random: Random) -> None:
        """Keep a random part of what was not synced.

        A process crash loses only the end, a power failure any page. The mark becomes one written since the last crash.
        """
        if self.unsynced:
            if random.random() < 0.5:
                del self.unsynced[random.randint(0, len(self.unsynced)) :]
            else:
                self.unsynced = [batch for batch in self.unsynced if random.random() < 0.6]
        self.mark = self._durable_mark = random.choice((self.mark, random.randint(self._durable_mark, self.mark)))

    def recover(self, name: str) -> None:
        """Recover the log as the engine does when it is opened, by the product's rule. Raises Corrupt."""
        behind = find_gap(name, self.unsynced, self.last, self.mark)
        whole = self.unsynced.index(behind) if isinstance(behind, Logged) else len(self.unsynced)
        self.settle(whole)
        self.unsynced = []

    def lose_end(self, random: Random) -> bool:
        """Lose flushed batches at the log's end, like a disk that acknowledges flushes too early.

        Return False if there are none.
        """
        known = [number for number, (first, _) in enumerate(self._before) if first <= self.mark]
        if known:
            for _ in range(len(self._before) - random.choice(known)):
                first, before = self._before.pop()
                self.last, self.cut = first - 1, True
                for key, value in before.items():
                    if value is None:
                        self.synced.pop(key, None)
                    else:
                        self.synced[key] = value
        return bool(known)

    def flip_bit(self) -> bool:
        """Flip a bit in a record of the log other than the last one. Return False if there is none."""
        if self.logged >= 2:
            self.damaged = True
        return self.damaged

    def flip_row_bit(self, random: Random) -> bool:
        """Flip a bit in the data of a row. Return False if there is none."""
        if self.synced:
            self.damaged_rows.add(random.choice(sorted(self.synced)))
        return bool(self.damaged_rows)


Folder = tuple[dict[Path, EngineFolder], dict[str, Any] | None]
"""A storage node's folder: engines by path, and the identity."""


class SimEngine(BatchingEngine):
    """Implements `DurableEngine` on an `EngineFolder`, for one boot."""

    def __init__(self, disk: SimDisk, boot: Boot, path: Path, *, create: bool) -> None:
        disk.check(boot, "open engine")
        folder = disk.engines.get(path)
        if folder is None:
            folder = EngineFolder()
            if create:
                disk.engines[path] = folder
        if path not in disk.engines:
            raise Corrupt(f"{disk.name} contains no database, although this replica was formatted before")
        if disk.complaint or folder.damaged:
            text = disk.complaint or "Corruption: checksum mismatch"
            kind = Corrupt if indicates_damage(text) else EngineFailed
            raise kind(f"can't open the database of {disk.name}: {text}")
        folder.recover(disk.name)
        disk.engine = folder
        self.sequence = 1
        self._disk = disk
        self._boot = boot
        self._folder = folder
        self._pending: Batch = []
        self._rows = dict(folder.synced)
        self._names = sorted(self._rows)
        self._open = True
        self.on_commit: Callable[[Batch], None] | None = None  # for checks
        self.before_commit: Callable[[], None] = lambda: None
        self._under_way = 0  # batches that the current flush will make durable
        disk.point(boot, "opened engine")

    def commit(self) -> int:
        self.before_commit()
        if self._pending:
            self._use("write")
            if self.on_commit is not None:
                self.on_commit(self._pending)
            self._apply()
            self._folder.add(self._pending)
            if self._disk.crash_behind is not None and len(self._folder.unsynced) >= self._disk.crash_behind:
                self._disk.crash_after = 1
            if self._disk.crash_staging and any(name.startswith(STAGED) for name, _ in self._pending):
                self._disk.crash_staging -= 1
                if not self._disk.crash_staging:
                    self._disk.crash_after = 1
            self._pending = []
            self.sequence += 1
            self._disk.point(self._boot, "written")
        return self.sequence - 1

    def delete_range(self, low: bytes, high: bytes) -> None:
        for name in self._stored(low, high):
            self.delete(name)

    def work_begins(self, what: str) -> None:
        """Called when a thread starts one of the methods: a flush covers only batches committed before."""
        if what == "sync":
            self._under_way = len(self._folder.unsynced)

    def sync(self) -> None:
        batches, self._under_way = self._under_way or len(self._folder.unsynced), 0
        self._use("sync")
        self._folder.settle(batches)
        self._folder.mark = self._folder.last
        self._disk.point(self._boot, "synced")

    def get(self, key: bytes) -> bytes | None:
        self.commit()
        self._may_get([key])
        return self._rows.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self.commit()
        self._may_get(keys)
        return [self._rows.get(key) for key in keys]

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self.commit()
        names = self._names_between(low, high, reverse=reverse)
        self._may_read(names)
        rows = [(name, self._rows[name]) for name in names]
        if blocks := within(union(self._folder.bad_blocks), low, high):
            return self._until_damage(rows, blocks[-1 if reverse else 0], reverse=reverse)
        return iter(rows)

    def _until_damage(
        self, rows: list[tuple[bytes, bytes]], block: KeyRange, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        yield from (row for row in rows if (row[0] >= block[1] if reverse else row[0] < block[0]))
        raise self.error_at(block)

    def error_at(self, block: KeyRange) -> RowsUnreadable:
        return RowsUnreadable("Corruption: simulated checksum mismatch in 000007.sst", rows=block)

    def peek(self, key: bytes) -> bytes | None:
        """Return the value of one row, including pending writes; unlike `get` it has no side effects."""
        if key.startswith(b"R"):
            return self.peek_range(key, key + b"\x00").get(key)
        for name, value in reversed(self._pending):
            if name == key:
                return value
        return self._rows.get(key)

    def peek_range(self, low: bytes, high: bytes) -> dict[bytes, bytes]:
        """Return rows with low <= key < high, including pending writes; unlike `scan` it has no side effects.

        Staged rows that were swapped in are shown in their places (`state/staging.py`).
        """
        rows = self._stored(low, high)
        for redirect, row in self._stored(REDIRECT, prefix_end(REDIRECT)).items() if low.startswith(b"R") else ():
            prefix, area, cursor = redirect[1:], row[:AREA_BYTES], row[AREA_BYTES:]
            rows = {name: value for name, value in rows.items() if not prefix + cursor <= name < prefix_end(prefix)}
            for staged, value in self._stored(area + cursor, prefix_end(area)).items():
                if low <= (name := prefix + staged[AREA_BYTES:]) < high:
                    rows[name] = value
        return rows

    def _stored(self, low: bytes, high: bytes) -> dict[bytes, bytes]:
        names = self._names[bisect_left(self._names, low) : bisect_left(self._names, high)]
        rows = {name: self._rows[name] for name in names}
        for name, value in self._pending:
            if low <= name < high:
                if value is None:
                    rows.pop(name, None)
                else:
                    rows[name] = value
        return rows

    def freeze(self, buckets: int) -> FrozenSimEngine:
        """Return the present rows, for a cut."""
        self.commit()
        return FrozenSimEngine(self)

    def size_bytes(self) -> int:
        return sum(len(key) + len(value) for key, value in self._rows.items())

    def abandon(self) -> None:
        """Release the folder. Unsynced data may be lost: a failed fsync guarantees nothing."""
        if self._open:
            self._open = False
            self._disk.point(self._boot, "abandon engine")
            self._folder.crash(self._disk.random)

    def close(self) -> None:
        self.commit()
        self.sync()
        self._open = False

    def _use(self, what: str) -> None:
        if not self._open:
            raise EngineFailed("the engine is closed")
        self._disk.check(self._boot, what)

    def _may_get(self, keys: Sequence[bytes]) -> None:
        self._may_read(keys)
        for block in self._folder.bad_blocks:
            if any(covers([block], key) for key in keys):
                raise self.error_at(block)

    def _may_read(self, keys: Sequence[bytes]) -> None:
        if self._boot.dead:
            raise Crashed
        if not self._open:
            raise EngineFailed("the engine is closed")
        if self._folder.damaged_rows and not self._folder.damaged_rows.isdisjoint(keys):
            first = min(self._folder.damaged_rows.intersection(keys))
            raise RowsUnreadable("simulated damage: a row's checksum is wrong", rows=(first, first + b"\0"))


class FrozenSimEngine(SimEngine):
    """The rows of an engine at one instant. It ignores writes, and shares the damage and the end of that engine."""

    def __init__(self, live: SimEngine) -> None:
        vars(self).update(vars(live), _pending=[], _rows=dict(live._rows), _names=list(live._names))
        self._live = live

    def commit(self) -> int:
        self._pending = []
        return 0

    def close(self) -> None:
        self._open = False

    def _may_read(self, keys: Sequence[bytes]) -> None:
        if not self._open:
            raise Unavailable("the cut has ended")
        self._live._may_read(keys)


class SimIdentity(Identity):
    """The production identity, stored on a `SimDisk`."""

    def __init__(self, disk: SimDisk, boot: Boot, folder: Path, fields: dict[str, Any], *, fresh: bool) -> None:
        super().__init__(OwnFolder(folder), None, fields, fresh=fresh)
        self._disk = disk
        self._boot = boot
        self._random_bits = disk.random.getrandbits

    @contextmanager
    def entered(self) -> Iterator[Path]:
        yield self.folder

    def lose_data(self) -> None:
        if self.incarnation:
            self._disk.on_give_up()
        super().lose_data()

    def end_learning(self) -> None:
        super().end_learning()
        self._disk.replaced = False

    def _save(self) -> None:
        self._disk.operations += 1
        self._disk.point(self._boot, "save identity")
        if self._disk.failing or self._disk.full:
            raise OSError("simulated I/O error: save identity")
        self._disk.identity = {name: copy.copy(getattr(self, name)) for name in _FIELDS}
        self._disk.point(self._boot, "saved identity")


def open_sim_identity(
    disk: SimDisk, boot: Boot, cluster_id: str, *, may_format: bool, may_learn: bool = False
) -> SimIdentity:
    """Open an identity on a simulated disk, like `identity.open_identity`. Raises Refused, OSError."""
    fields = copy.deepcopy(disk.identity)
    if fields is None and not (may_format or may_learn):
        raise Refused(f"the folder of {disk.name} is empty, but it has been formatted before")
    learning = not may_format
    fresh = first_fields(cluster_id, disk.name, learning=learning)
    identity = SimIdentity(disk, boot, Path("/") / disk.name, fields or fresh, fresh=fields is None)
    identity.begin_boot()
    return identity
