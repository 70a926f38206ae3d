"""What a get reads from the disk in a database with as many table files as a large replica has. Needs Linux.

One file has the real size, and its gets are measured. The others are tiny: they compete for being open, but hardly for
the block cache. So the figure is that of a node whose `engine_cache_mb` fits its data.
"""

from __future__ import annotations

import random
import resource
import statistics
from contextlib import closing
from itertools import cycle
from pathlib import Path

from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import KeyRange

_FILES_A_GIB = 16
_ROWS, _ROW_BYTES = 570_000, 90  # of a file of 64 MiB
_GETS = 30


def bytes_for_a_get(folder: Path, gib: float) -> float:
    """Return the mean bytes that a get reads among the files of `gib` GiB. The database is created in `folder`."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a node raises its limit, too
    files, choose = max(3, round(gib * _FILES_A_GIB)), random.Random(1)
    real = files // 2  # RocksDB never closes the first few that it opens
    _fill(folder, files, real)
    sizes: list[int] = []
    with closing(RocksEngine(folder, create=False, cache_mb=64, write_buffer_mb=32)) as engine:
        while len(sizes) <= _GETS:
            if (file := choose.randrange(files)) != real:
                engine.get(_key(file, 0))
                continue
            before = _bytes_read()
            if engine.get(_key(file, choose.randrange(_ROWS))) is None:
                raise RuntimeError("a row is missing")
            sizes.append(_bytes_read() - before)
    return statistics.mean(sizes[1:])  # the first one opens the file


def _fill(folder: Path, files: int, real: int) -> None:
    choose = random.Random(0)
    with closing(RocksEngine(folder, create=True, cache_mb=64, write_buffer_mb=2048)) as engine:

        def write(parts: range, rows: int, sizes: tuple[int, ...], file_bytes: int) -> None:
            keys = [_key(file, row) for file in parts for row in range(rows)]
            engine._db.set_options({"target_file_size_base": str(file_bytes)})
            engine.put_all(keys, map(choose.randbytes, cycle(sizes)))
            engine.commit()
            engine.space.compact(KeyRange(keys[0], b"S"))

        write(range(real), 2, (8_200, 0), 1)  # a file ends with the row after its first block
        write(range(real, real + 1), _ROWS, (_ROW_BYTES,), 128 << 20)
        write(range(real + 1, files), 2, (8_200, 0), 1)
        if len(engine._db.live_files()) < files:
            raise RuntimeError(f"the database has fewer than {files} files")


def _key(file: int, row: int) -> bytes:
    timeline = b"%05d\x05posts\x0cuser-%07d" % (file, row // 100)
    return b"R" + timeline + (1_700_000_000_000_000 + 977 * row).to_bytes(8) + (row % 100).to_bytes(10)


def _bytes_read() -> int:
    return int(Path("/proc/thread-self/io").read_text().split()[1])
