"""The checks of a database's files: they cover every byte, read the disk, and repair what a checksum gives away."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from clusters.bad_blocks import flip
from rocksdict import BlockBasedOptions, DBCompressionType, Options, SstFileWriter
from timetier.cluster.base.support.system_calls import read_from_disk
from timetier.cluster.infra.folders.folder_identity import IDENTITY_FILE, open_identity
from timetier.cluster.nodes.storage.rocksdb import file_checks
from timetier.cluster.nodes.storage.rocksdb.checkpoint import manifest_of
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.file_checks import MANIFEST, TableCheck, damaged_records
from timetier.cluster.nodes.storage.rocksdb.table_reader import BadBlock, TableLayout

pytestmark = pytest.mark.medium


def opened(folder: Path, *, create: bool = False) -> RocksEngine:
    return RocksEngine(folder, create=create, cache_mb=8, write_buffer_mb=64)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    with closing(opened(tmp_path / "engine", create=True)) as engine:
        yield engine


def write_table(engine: RocksEngine, rows: int, value_bytes: int) -> Path:
    """Write a table that also has a deleted range."""
    random = Random(0)
    engine.delete_range(b"A", b"B")
    for number in range(rows):
        engine.put(b"R%08d" % number, random.randbytes(value_bytes))
    engine.commit()
    engine.space.flush()
    return max(engine.folder.glob("*.sst"))


def is_intact(content: bytes) -> bool:
    def read(start: int, end: int) -> bytes:
        return content[start:end]

    try:
        TableLayout(read, len(content)).check(read, 0, len(content))
    except BadBlock:
        return False
    return True


def checked(table: Path, size: int) -> TableCheck:
    check = TableCheck(table.name, size)
    while not (check.is_done or check.damage):
        check.advance(table.parent, 100_000)
    return check


def with_flip(content: bytes, offset: int) -> bytes:
    return content[:offset] + bytes([content[offset] ^ 1 << offset % 8]) + content[offset + 1 :]


def test_a_flipped_bit_is_found_in_every_byte_of_a_table(engine: RocksEngine) -> None:
    content = write_table(engine, rows=10, value_bytes=20).read_bytes()
    assert is_intact(content)
    assert [offset for offset in range(len(content)) if is_intact(with_flip(content, offset))] == []


def test_each_partition_of_a_large_index_and_filter_is_checked(engine: RocksEngine) -> None:
    table = write_table(engine, rows=10_000, value_bytes=300)
    content = table.read_bytes()
    assert checked(table, len(content)).is_done
    rows_end = TableLayout(lambda start, end: content[start:end], len(content)).rows_end
    assert len(content) - rows_end > 4 * 4_096
    offsets = [0, rows_end // 2, *range(rows_end - 1, len(content), 1_500)]
    assert [offset for offset in offsets if is_intact(with_flip(content, offset))] == []


def test_the_oldest_tables_are_checked_whose_index_and_filter_are_single_blocks(tmp_path: Path) -> None:
    blocks = BlockBasedOptions()
    blocks.set_bloom_filter(10, False)
    options = Options(raw_mode=True)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_block_based_table_factory(blocks)
    writer = SstFileWriter(options)
    writer.open(str(tmp_path / "000001.sst"))
    for number in range(2_000):
        writer[b"R%08d" % number] = b"value" * 20
    writer.finish()
    content = (tmp_path / "000001.sst").read_bytes()
    assert is_intact(content)
    assert [offset for offset in range(0, len(content), 199) if is_intact(with_flip(content, offset))] == []


@pytest.mark.parametrize("change", [-1, 1, None], ids=["shorter", "longer", "gone"])
def test_a_table_of_another_length_is_damaged(engine: RocksEngine, change: int | None) -> None:
    table = write_table(engine, rows=10, value_bytes=20)
    size = table.stat().st_size
    if change is None:
        table.unlink()
    else:
        os.truncate(table, size + change)
    assert checked(table, size).damage


def test_a_sector_that_cannot_be_read_is_damage_but_a_lack_of_descriptors_is_not(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = write_table(engine, rows=10, value_bytes=20)
    code = errno.EIO

    def fail(*_: object) -> bytes:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(file_checks, "read_from_disk", fail)
    assert checked(table, table.stat().st_size).damage
    code = errno.EMFILE
    with pytest.raises(OSError, match="Too many"):
        checked(table, table.stat().st_size)


def test_single_bits_behind_the_rows_are_flipped_back_and_rows_are_left_alone(engine: RocksEngine) -> None:
    table = write_table(engine, rows=100, value_bytes=100)
    content = table.read_bytes()
    rows_end = TableLayout(lambda start, end: content[start:end], len(content)).rows_end
    for offset in (50, rows_end + 10, len(content) - 500, len(content) - 70, len(content) - 20):
        flip(table, offset)
    TableCheck(table.name, len(content)).correct_bits(table.parent)
    assert table.read_bytes() != content
    flip(table, 50)
    assert table.read_bytes() == content


def test_a_flipped_bit_is_found_in_every_byte_of_the_manifest_and_its_name(engine: RocksEngine) -> None:
    write_table(engine, rows=10, value_bytes=20)
    assert not damaged_records(engine.folder)
    for name in ("CURRENT", manifest_of(engine.folder)[0]):
        for offset in range((engine.folder / name).stat().st_size):
            flip(engine.folder / name, offset)
            assert damaged_records(engine.folder) == {MANIFEST}, (name, offset)
            flip(engine.folder / name, offset)


def test_a_manifest_is_written_anew_from_memory_and_nothing_stays_of_the_means(tmp_path: Path) -> None:
    with closing(opened(tmp_path, create=True)) as engine:
        write_table(engine, rows=100, value_bytes=20)
        rows = list(engine.scan(b"", b"Z"))
        manifest = tmp_path / manifest_of(tmp_path)[0]
        manifest.write_bytes(bytes(manifest.stat().st_size))
        engine.put(b"S", b"in the same flush")
        engine.commit()
        engine.space.rewrite_manifest(engine.manifest_limit_bytes)
        assert not damaged_records(tmp_path)
        assert min(table.low for table in engine.space.tables_by_name().values()) >= b"A"
    with closing(opened(tmp_path)) as engine:
        assert list(engine.scan(b"", b"Z")) == [*rows, (b"S", b"in the same flush")]
    assert manifest_of(tmp_path)[1] < 10_000


def test_a_damaged_identity_is_rewritten_but_not_that_of_another_node(tmp_path: Path) -> None:
    with closing(open_identity(tmp_path, "cluster", "node-1", may_format=True)) as identity:
        path = tmp_path / IDENTITY_FILE
        content = path.read_bytes()
        assert not identity.rewrite_if_damaged()
        flip(path, content.index(b"node-1"))
        assert identity.rewrite_if_damaged()
        assert path.read_bytes() == content
        open_identity(tmp_path / "other", "cluster", "node-2", may_format=True).close()
        for other in ((tmp_path / "other" / IDENTITY_FILE).read_bytes(), b""):
            path.write_bytes(other)
            assert not identity.rewrite_if_damaged()
            assert path.read_bytes() == other


def bytes_from_devices() -> int:
    return int(Path("/proc/self/io").read_text().split("read_bytes:")[1].split()[0])


@pytest.mark.parametrize("is_direct", [True, False])
def test_a_file_in_the_kernels_cache_is_read_from_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_direct: bool
) -> None:
    content = Random(0).randbytes(300_001)
    path = tmp_path / "file"
    with path.open("w+b", buffering=0) as file:
        file.write(content)
        os.fsync(file.fileno())
        if not Path("/proc/self/io").exists():
            pytest.skip("this system does not count reads")
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = bytes_from_devices()
    path.read_bytes()
    if bytes_from_devices() == before:
        pytest.skip("the temporary folder is not on a disk")
    if not is_direct:
        monkeypatch.delattr(os, "O_DIRECT")
    before = bytes_from_devices()
    assert read_from_disk(path) == content
    assert bytes_from_devices() - before >= len(content)
    assert read_from_disk(path, 4_000, 9_001) == content[4_000:9_001]
    assert read_from_disk(path, 299_000, 400_000) == content[299_000:]
    assert read_from_disk(path, 400_000, 400_001) == b""
