"""Ingests a file into a new engine. Run it with `no_links.c` preloaded, and a folder as its argument."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path

from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

if __name__ == "__main__":
    with closing(RocksEngine(Path(sys.argv[1]), create=True, cache_mb=8, write_buffer_mb=16)) as engine:
        file = engine.begin_file()
        assert file is not None
        file.add([b"R1"], [b"from a file"])
        file.ingest()
