"""A repeated read gives the same batches, whatever has become of the table, or an error."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import pyarrow as pa
import pytest
from timetier import Unavailable
from timetier.cluster.access.datasets import repeatable_reads
from timetier.cluster.access.datasets.repeatable_reads import ReadJournal, RepeatableRead

SCHEMA = pa.schema({"bucket": pa.int64(), "state": pa.int64()})
BUCKETS = range(3, 25)


class Table:
    """Has one row in each bucket, which shows the state in which it was read."""

    def __init__(self) -> None:
        self.state = 0

    def scan(self, buckets: range) -> Iterator[pa.RecordBatch]:
        for bucket in buckets:
            yield pa.record_batch([[bucket], [self.state]], schema=SCHEMA)

    def rows(self, journal: ReadJournal) -> Iterator[tuple[int, int]]:
        for batch in RepeatableRead("t", SCHEMA, self.scan, journal).batches(BUCKETS):
            yield batch["bucket"][0].as_py(), batch["state"][0].as_py()


@pytest.fixture(autouse=True)
def _small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeatable_reads, "SEGMENT_BYTES", 100)
    monkeypatch.setattr(repeatable_reads, "_CHUNK_BYTES", 500)


def test_a_read_that_stopped_anywhere_is_replayed_and_continued() -> None:
    for count in range(len(BUCKETS) + 1):
        with closing(ReadJournal()) as journal:
            table = Table()
            first = list(islice(table.rows(journal), count))
            table.state = 1
            second = list(table.rows(journal))
            assert second[:count] == first and [bucket for bucket, _ in second] == list(BUCKETS)
            assert count > 1 or second[-1][1] == 1, "the first row came only after all were read"
            table.state = 2
            assert list(table.rows(journal)) == second


def test_an_attempt_that_is_overtaken_gives_the_rows_of_the_other() -> None:
    class Overtaken(Table):
        def scan(self, buckets: range) -> Iterator[pa.RecordBatch]:
            list(Table().rows(journal))
            self.state = 1
            return super().scan(buckets)

    with closing(ReadJournal()) as journal:
        assert list(Overtaken().rows(journal)) == [(bucket, 0) for bucket in BUCKETS]


@pytest.mark.parametrize("full", ["journal", "disk"])
def test_rows_that_are_not_kept_are_read_again_and_compared(full: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    if full == "disk":
        monkeypatch.setattr(os, "pwrite", refuse)
    with closing(ReadJournal(capacity=3_000)) as journal:
        table = Table()
        assert list(table.rows(journal)) == list(table.rows(journal)) == [(bucket, 0) for bucket in BUCKETS]
        assert os.fstat(journal._file.fileno()).st_size <= 3_000
        table.state = 1
        with pytest.raises(Unavailable, match="can't be repeated"):
            next(table.rows(journal))
