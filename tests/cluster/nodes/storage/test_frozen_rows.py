"""Frozen rows are those of one instant, in whichever order they are read."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import bucket_prefix
from timetier.cluster.nodes.replica.state.engine import RowsUnreadable
from timetier.cluster.nodes.replica.state.row_kinds import ITEM, META, end_of
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

BUCKETS = 64


def engine_in(folder: Path, *, create: bool = True) -> RocksEngine:
    return RocksEngine(folder, create=create, cache_mb=8, write_buffer_mb=8)


def test_scans_and_reads_in_any_order_see_no_later_write(tmp_path: Path) -> None:
    random, rows = Random(1), dict[bytes, bytes]()

    def any_key(kind):
        return kind + bucket_prefix(random.randrange(BUCKETS)) + bytes([random.randrange(4)])

    with closing(engine_in(tmp_path)) as engine:

        def change():
            for _ in range(600):
                key, value = any_key(random.choice([ITEM, META])), random.randbytes(4)
                if random.random() < 0.4:
                    engine.delete(key)
                    rows.pop(key, None)
                else:
                    engine.put(key, value)
                    rows[key] = value

        change()
        frozen, then, scans = engine.freeze(BUCKETS), dict(rows), list[Any]()
        change()
        engine.commit()
        engine.space._db.compact_range(None, None)
        for _ in range(5_000):
            kind = random.choice([ITEM, META])
            low, high = sorted([any_key(kind), random.choice([any_key(kind), end_of(kind)])])
            assert frozen.get(low) == then.get(low)
            if len(scans) < 3:
                scans.append((frozen.scan(low, high), iter(sorted(r for r in then.items() if low <= r[0] < high))))
            scan, expected = pair = random.choice(scans)
            for _ in range(random.randrange(9)):
                row = next(scan, None)
                assert row == next(expected, None)
                if row is None:
                    scans.remove(pair)
                    break
        scans.clear()
        del scan, pair
    with pytest.raises(Unavailable, match="ended"):
        list(frozen.scan(ITEM, end_of(ITEM)))
    engine_in(tmp_path, create=False).close()  # no iterator keeps the lock


def test_damage_is_reported_as_by_the_engine(tmp_path: Path) -> None:
    with closing(engine_in(tmp_path)) as engine:
        for number in range(2_000):
            engine.put(META + number.to_bytes(6), Random(number).randbytes(100))
    (table,) = tmp_path.glob("*.sst")
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 1
    table.write_bytes(content)
    with closing(engine_in(tmp_path, create=False)) as engine, pytest.raises(RowsUnreadable, match=table.name):
        list(engine.freeze(BUCKETS).scan(META, end_of(META)))
