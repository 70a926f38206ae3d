"""Table files that an engine ingests: what is left of them after a crash, a close, or an error."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from clusters.bad_blocks import flip
from timetier import Corrupt
from timetier.cluster.nodes.replica.state.engine import EngineFailed, TableFile
from timetier.cluster.nodes.storage.rocksdb.checkpoint import manifest_of
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.table_file import UNFINISHED_FILE


def engine_in(folder: Path, *, create: bool = True) -> RocksEngine:
    return RocksEngine(folder, create=create, cache_mb=8, write_buffer_mb=4)


def file_of(engine: RocksEngine, *keys: bytes) -> TableFile:
    file = engine.begin_file()
    assert file is not None
    file.add(keys, [b"from a file"] * len(keys))
    return file


def after_a_crash(engine: RocksEngine, copy: Path) -> RocksEngine:
    """Open what the engine has on disk now, with a watermark that knows of its last write."""
    engine.commit()
    engine._watermark._noted_at = -1e9
    engine.sync()
    shutil.copytree(engine.folder, copy, ignore=shutil.ignore_patterns("LOCK"))
    return engine_in(copy, create=False)


@pytest.mark.parametrize("ingestions", [1, 2, 3])
def test_the_log_has_no_gap_although_a_file_over_other_rows_takes_the_number_of_a_write(
    tmp_path: Path, ingestions: int
) -> None:
    engine = engine_in(tmp_path / "engine")
    for number in range(ingestions):
        engine.put(b"M%d" % number, b"before")
        file_of(engine, b"R1", b"R2").ingest()
    engine.put(b"N", b"after")
    opened = after_a_crash(engine, tmp_path / "copy")
    assert list(opened.scan(b"A", b"Z")) == list(engine.scan(b"A", b"Z"))
    assert opened.get_many([b"M0", b"N", b"R2"]) == [b"before", b"after", b"from a file"]
    opened.close()
    engine.close()


def test_an_unfinished_file_is_not_read_and_does_not_outlast_its_engine(tmp_path: Path) -> None:
    engine = engine_in(tmp_path / "engine")
    file_of(engine, b"R1")
    assert (engine.folder / UNFINISHED_FILE).exists()
    assert engine.get(b"R1") is None
    opened = after_a_crash(engine, tmp_path / "copy")
    assert not (opened.folder / UNFINISHED_FILE).exists()
    file_of(opened, b"R1")
    opened.abandon()
    engine.close()
    assert not list(tmp_path.rglob(UNFINISHED_FILE))


def test_a_file_without_rows_adds_nothing(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    file_of(engine).ingest()
    assert not list(tmp_path.glob("*.sst"))
    engine.close()


def test_a_file_that_cannot_be_written_or_ingested_fails_the_engine(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    with pytest.raises(EngineFailed, match="failed to write a table file"):
        file_of(engine, b"R2", b"R1")
    file = file_of(engine, b"R1")
    (tmp_path / UNFINISHED_FILE).unlink()
    with pytest.raises(EngineFailed, match="failed to ingest a table file"):
        file.ingest()
    assert engine.get(b"R1") is None
    engine.close()


@pytest.mark.medium
def test_a_bad_bit_in_the_manifests_record_of_a_file_does_not_drop_it_in_silence(tmp_path: Path) -> None:
    engine = engine_in(tmp_path / "engine")
    engine.put(b"M1", b"before")
    file_of(engine, b"R-first", b"R-last").ingest()
    engine.put(b"M2", b"after")
    manifest = engine.folder / manifest_of(engine.folder)[0]
    flip(manifest, manifest.read_bytes().rindex(b"R-last"))
    with pytest.raises(Corrupt, match="was flushed"):
        after_a_crash(engine, tmp_path / "copy")
    engine.close()


@pytest.mark.long
def test_a_file_is_ingested_on_a_file_system_without_hard_links(tmp_path: Path) -> None:
    helpers = Path(__file__).parents[3] / "helpers"
    library = tmp_path / "no_links.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, helpers / "programs/no_links.c"], check=True)
    program = [sys.executable, "-m", "programs.no_links", str(tmp_path / "engine")]
    subprocess.run(program, cwd=helpers, env={**os.environ, "LD_PRELOAD": str(library)}, check=True, timeout=600)
    engine = engine_in(tmp_path / "engine", create=False)
    assert list(engine.scan(b"", b"Z")) == [(b"R1", b"from a file")]
    engine.close()


def test_a_disk_that_fills_up_gets_no_large_file(tmp_path: Path) -> None:
    engine = engine_in(tmp_path)
    engine.space.fit_steps_into(16 << 20)
    assert engine.begin_file() is None
    engine.close()
