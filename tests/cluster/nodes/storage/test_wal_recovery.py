"""The end of the storage engine's log after a power failure: what was never flushed may lack any page, all else is
there or is reported."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from support.waiting import until
from timetier.cluster.errors import Corrupt
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.flush_watermark import WATERMARK_FILE, FlushWatermark, read_watermark
from timetier.cluster.nodes.storage.rocksdb.wal_reader import LogFile

PAGE_BYTES = 4096


class Recorder:
    """An engine whose batch number n writes row n, and maybe others; what its disk has surely got of each log."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.random = Random(seed)
        self.engine = RocksEngine(folder / "engine", create=True, cache_mb=8, write_buffer_mb=1)
        self.batches = 0
        self.flushed = 0
        self.sizes: dict[str, int] = {}

    def write(self, batches: int) -> None:
        for _ in range(batches):
            self.batches += 1
            self.engine.put(row(self.batches), self.random.randbytes(self.random.choice([10, 300, 5_000, 40_000])))
            for number in range(self.random.randrange(3)):
                self.engine.put(b"other-%d" % number, b"%d" % self.batches)
            if self.random.random() < 0.2:
                self.engine.delete(b"other-0")
            self.engine.commit()

    def sync(self) -> None:
        def flushed() -> bool:
            self.engine.sync()  # not each flush is noted
            return read_watermark(self.engine.folder) == self.engine._db.latest_sequence_number()

        until(flushed, "the last batch to be flushed")
        self.flushed, self.sizes = self.batches, {path.name: path.stat().st_size for path in logs(self.engine.folder)}

    def copy(self, to: Path) -> Path:
        """The folder as a process that is killed leaves it."""
        busy = ("rocksdb.num-running-flushes", "rocksdb.mem-table-flush-pending", "rocksdb.num-running-compactions")
        until(lambda: not any(self.engine._db.property_int_value(name) for name in busy), "background work to end")
        shutil.copytree(self.engine.folder, to / "engine")
        return to / "engine"


def row(number: int) -> bytes:
    return b"batch-%06d" % number


def logs(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.log"))


def reopened(folder: Path) -> list[int]:
    """Numbers of the batches that are there after a restart."""
    engine = RocksEngine(folder, create=False, cache_mb=8, write_buffer_mb=1)
    try:
        return [int(name.decode()[-6:]) for name, _ in engine.scan(b"batch-", b"batch.")]
    finally:
        engine.close()


def lose_pages(recorder: Recorder, folder: Path, random: Random) -> None:
    """What a power failure may do to a copy: any page that was never flushed is gone, and any end of a file."""
    for path in logs(folder):
        safe = recorder.sizes.get(path.name, 0)
        content = bytearray(path.read_bytes())
        for start in range(safe - safe % PAGE_BYTES, len(content), PAGE_BYTES):
            low, high = max(start, safe), min(start + PAGE_BYTES, len(content))
            fate = random.random()
            if fate < 0.3:
                content[low:high] = bytes(high - low)
            elif fate < 0.35:
                content[low:high] = random.randbytes(high - low)  # what lay there before
        if random.random() < 0.3 and len(content) > safe:
            del content[random.randrange(safe, len(content)) :]
        path.write_bytes(content)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_any_page_that_was_never_flushed_may_be_missing(tmp_path: Path, seed: int) -> None:
    """What is left is a prefix of what was written, with all that was flushed."""
    recorder = Recorder(tmp_path, seed)
    marks = []
    for _ in range(3):
        recorder.write(recorder.random.randrange(1, 30))
        recorder.sync()
        marks.append((recorder.engine.folder / WATERMARK_FILE).read_bytes())
    recorder.write(recorder.random.choice([0, 3, 25, 60]))
    for attempt in range(6):
        folder = recorder.copy(tmp_path / f"copy-{attempt}")
        lose_pages(recorder, folder, recorder.random)
        (folder / WATERMARK_FILE).write_bytes(recorder.random.choice(marks))  # it may be behind
        found = reopened(folder)
        assert found == list(range(1, len(found) + 1)), "a later batch without an earlier one"
        assert recorder.flushed <= len(found) <= recorder.batches
        assert reopened(folder) == found
    recorder.engine.close()


def test_a_killed_process_loses_nothing_that_it_wrote(tmp_path: Path) -> None:
    """Over many boots, each of which goes on where the last one was killed."""
    for boot in range(8):
        recorder = Recorder(tmp_path / f"{boot}", boot)
        recorder.batches = len(list(recorder.engine.scan(b"batch-", b"batch.")))
        assert recorder.batches >= 20 * boot
        recorder.write(20)
        if boot % 3:
            recorder.sync()
        if boot % 2:
            recorder.engine._db.flush()
            recorder.write(5)
        recorder.copy(tmp_path / f"{boot + 1}")
        recorder.engine.close()
    assert len(reopened(tmp_path / "8" / "engine")) == recorder.batches


def cut_short(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1_000])


def remove(path: Path) -> None:
    path.unlink()


def zero_a_page(path: Path) -> None:
    """In the middle, from the begin of a record on: RocksDB passes over it in silence."""
    content = bytearray(path.read_bytes())
    starts = [batch.start for batch in LogFile(bytes(content)).batches()]
    start = starts[len(starts) // 2]
    content[start : start + PAGE_BYTES] = bytes(PAGE_BYTES)
    path.write_bytes(content)


def flip_a_bit(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize("damage", [cut_short, remove, zero_a_page, flip_a_bit])
def test_what_was_flushed_and_is_missing_is_damage_and_nothing_is_touched(
    tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    recorder = Recorder(tmp_path, 1)
    recorder.write(12)
    recorder.sync()
    folder = recorder.copy(tmp_path / "copy")
    recorder.engine.close()
    damage(max(logs(folder), key=lambda path: path.stat().st_size))
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    for _ in range(2):
        with pytest.raises(Corrupt):
            reopened(folder)
        assert {path.name: path.read_bytes() for path in folder.iterdir()} == before


def test_a_manifest_whose_end_is_gone_hides_no_rows(tmp_path: Path) -> None:
    """RocksDB would open it, and remove the files that it does not name any more."""
    recorder = Recorder(tmp_path, 2)
    recorder.write(10)
    recorder.engine._db.flush()
    recorder.write(10)
    recorder.sync()
    folder = recorder.copy(tmp_path / "copy")
    recorder.engine.close()
    (manifest,) = folder.glob("MANIFEST-*")
    manifest.write_bytes(manifest.read_bytes()[: manifest.stat().st_size // 2])
    with pytest.raises(Corrupt, match="was flushed up to"):
        reopened(folder)


def test_a_folder_of_an_earlier_release_has_no_mark_and_opens(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path, 3)
    recorder.write(10)
    folder = recorder.copy(tmp_path / "copy")
    recorder.engine.close()
    (folder / WATERMARK_FILE).unlink()
    assert len(reopened(folder)) == 10
    assert read_watermark(folder)


def test_a_mark_is_whole_at_any_time_and_never_ahead(tmp_path: Path) -> None:
    now = [0.0]
    mark = FlushWatermark(tmp_path, clock=lambda: now[0])
    assert read_watermark(tmp_path) == 0
    for flushed, after_s in ((5, 3), (9, 3), (10, 0), (9, 3), (7, 3), (12, 3)):
        now[0] += after_s
        mark.note(flushed)
    assert read_watermark(tmp_path) == mark.flushed == 12
    content = (tmp_path / WATERMARK_FILE).read_bytes()
    for torn in range(0, len(content), 512):  # a write that did not end
        (tmp_path / WATERMARK_FILE).write_bytes(content[:torn] + b"\xff" * 12 + content[torn + 12 :])
        assert read_watermark(tmp_path) in (9, 12)
    mark.close()
    with contextlib.closing(FlushWatermark(tmp_path)) as again:
        assert again.flushed in (9, 12)


def test_a_slow_disk_seldom_flushes_the_watermark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flushes: list[str] = []  # each takes two seconds
    monkeypatch.setattr(f"{FlushWatermark.__module__}.sync_data", lambda _: flushes.append("watermark"))
    with contextlib.closing(FlushWatermark(tmp_path, clock=lambda: 2.0 * len(flushes))) as mark:
        for write in range(1, 101):
            flushes.append("log")
            mark.note(write)
    assert flushes.count("watermark") == 5
