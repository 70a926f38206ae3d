"""During an upgrade, this release and 0.8 read each other's pickles of public classes."""

import pickle
import subprocess
import sys
import typing

import pytest
import timetier
from support.waiting import TIMEOUT_S

IN_0_8 = {
    "Change": "changes",
    "ChangedOwner": "catalog.table_changes",
    "ChangesPage": "catalog.table_changes",
    "DroppedTable": "catalog.table_drop",
    "OnceKey": "keyed_writes",
    "OwnerFacts": "catalog.owner_pages",
    "OwnersPage": "catalog.owner_pages",
    "Page": "types",
    "TableFacts": "catalog.table_listing",
}


def run(code):
    subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT_S)


@pytest.mark.long
@pytest.mark.parametrize("name", IN_0_8)
def test_a_new_process_reads_and_writes_the_name_that_a_class_has_in_0_8(name):
    pickled = f"ctimetier.cluster.client.{IN_0_8[name]}\n{name}\np0\n.".encode()
    run(f"import pickle; found = pickle.loads({pickled!r}); import timetier; assert found is timetier.{name}")
    run(f"import pickle, timetier; assert pickle.dumps(timetier.{name}, 0) == {pickled!r}")


@pytest.mark.parametrize("name", IN_0_8)
def test_the_class_can_be_pickled_and_its_annotations_resolved(name):
    kind = getattr(timetier, name)
    assert pickle.loads(pickle.dumps(kind)) is kind
    assert typing.get_type_hints(kind)
