"""The ledger of deleted rows, and the choice of what to compact."""

from __future__ import annotations

import random

from timetier.cluster.nodes.storage.rocksdb.garbage import END, MAX_CELLS, GarbageLedger, KeyRange, SstFile, SstLayout

MIB = 1 << 20


def start(bucket: int) -> bytes:
    return b"R" + bucket.to_bytes(4, "big")


def large_database() -> SstLayout:
    """Return 100 tables of 64 MiB with ten buckets each, below two more levels and level 0."""
    last = [SstFile(6, start(10 * at), start(10 * at + 9) + b"z", 64 * MIB) for at in range(100)]
    fifth = [SstFile(5, start(100 * at), start(100 * at + 99) + b"z", 64 * MIB) for at in range(10)]
    return SstLayout([*last, *fifth, SstFile(4, b"J", b"S", 60 * MIB), SstFile(0, b"J", b"S", 4 * MIB, 100)])


def ledger_with(sizes: dict[int, int]) -> GarbageLedger:
    ledger = GarbageLedger()
    for bucket, size in sizes.items():
        ledger.add(start(bucket), size, 1)
    return ledger


def test_the_ledger_is_bounded_and_the_pieces_of_a_sweep_cover_every_deleted_key() -> None:
    source, ledger, layout = random.Random(1), GarbageLedger(), large_database()
    keys = [b"N", b"R\0", b"\xff" * 5, *(start(source.randrange(5_000)) + source.randbytes(3) for _ in range(3_000))]
    for key in keys:
        ledger.add(key, 10, 1)
    assert MAX_CELLS / 4 < len(ledger.cells) <= MAX_CELLS
    assert ledger.pending() == (10 * len(keys), len(keys))
    ledger.begin_sweep(7, 5)
    pieces = []
    while ledger.job:  # in any order, as on a full disk
        pieces.append(source.choice(list(layout.pieces(ledger.job, 1_000 * MIB))))
        ledger.compacted(pieces[-1])
    assert 7 <= len(pieces) <= 9
    assert all(sum(piece.low <= key < piece.high for piece in pieces) == 1 for key in keys)
    assert ledger.erased_until_us == 0
    ledger.end_job()
    assert (ledger.erased_until_us, ledger.pending()) == (5, (0, 0))


def test_only_ranges_with_deletions_are_compacted_unless_some_are_unknown() -> None:
    ledger = ledger_with({15: 1, 17: 1, 555: 1})
    ledger.begin_sweep(1, 1)
    pieces = [piece[:2] for piece in large_database().pieces(ledger.job or [], 1 << 40)]
    assert pieces == [(start(15), start(18)), (start(555), start(556))]
    ledger.end_job()
    ledger.add(b"Journal", 1, 1)
    ledger.begin_sweep(1, 1)
    assert ledger.job == [], "no item was deleted"
    ledger.end_job()
    ledger.is_partial = True
    ledger.begin_sweep(2, 2)
    assert (ledger.job, ledger.is_partial) == ([KeyRange(b"", END, 1, 1)], False)


def test_a_compaction_has_to_free_a_tenth_of_what_it_writes_or_wait() -> None:
    layout = large_database()

    def chosen(sizes: dict[int, int], compression: float = 1.0, spare_bytes: int = 0) -> list[bytes]:
        spans = ledger_with(sizes).spans()
        return [spans[cell].low for cell in layout.worth_compacting(spans, compression, spare_bytes)]

    everywhere = dict.fromkeys(range(1, 1_000, 2), MIB // 2)
    assert chosen(everywhere) == []
    assert len(chosen(everywhere, spare_bytes=layout.size)) == 500
    assert chosen(everywhere | {15: 30 * MIB}) == [start(bucket) for bucket in range(9, 20, 2)]
    assert chosen({15: 30 * MIB}, compression=4.0) == []
    assert chosen({15: 8 * MIB}) == [], "a tenth of its table, but the upper levels are rewritten too"


def test_a_compaction_reads_its_tables_and_what_they_overlap_below() -> None:
    assert large_database().read_by(KeyRange(start(15), start(16))) == (4 + 60 + 10 * 64 + 10 * 64) * MIB
    two = [SstFile(6, start(1), start(2), MIB), SstFile(6, start(2), start(3), MIB)]
    assert SstLayout(two).read_by(KeyRange(start(1), start(2))) == MIB
    assert SstLayout(two, buffered=5).read_by(KeyRange(start(1), start(2))) == 2 * MIB + 5


def test_a_range_is_clean_if_only_the_last_level_has_it_and_no_tombstones() -> None:
    layout = SstLayout([SstFile(6, b"a", b"f", 1), SstFile(6, b"f", b"h", 1, 3), SstFile(5, b"a", b"c", 1)])
    assert [layout.is_clean(KeyRange(low, low + b"z")) for low in (b"b", b"d", b"g", b"x")] == [
        False,
        True,
        False,
        True,
    ]
    assert not SstLayout([SstFile(0, b"a", b"f", 1), SstFile(0, b"a", b"f", 1)]).is_clean(KeyRange(b"b", b"c"))
