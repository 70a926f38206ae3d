"""The table of the kinds of rows is the only place that has their letters."""

import re
from pathlib import Path

import pytest
import timetier
from timetier.cluster.nodes.replica.state import row_kinds
from timetier.cluster.nodes.replica.upkeep.moved_cleanup import KINDS
from timetier.cluster.nodes.storage.rocksdb.garbage import GarbageLedger


def test_no_other_file_names_a_kind_by_its_letter():
    cluster = Path(timetier.__file__).with_name("cluster")
    files = [*cluster.glob("nodes/replica/**/*.py"), *cluster.glob("nodes/storage/**/*.py")]
    assert [file.name for file in files if re.search(r'b"[A-Z]"', file.read_text())] == ["row_kinds.py"]


def test_all_rows_of_a_bucket_that_has_moved_are_deleted_and_the_meta_rows_last():
    assert b"".join(KINDS) == b"LRCQBDVWXIKPAEM"


@pytest.mark.parametrize("kind", row_kinds.TRAITS)
def test_files_are_rewritten_after_the_deletion_of_rows_that_have_ids_or_values(kind):
    ledger = GarbageLedger()
    ledger.add(kind + b"\x00\x00\x00\x07rest", 100, 1)
    assert ledger.needs_sweep == (kind in b"ADEKLPRSU")
