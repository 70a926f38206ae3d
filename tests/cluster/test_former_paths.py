"""Public classes are pickled under their public names, and this release and 0.9 read each other's pickles."""

import json
import os
import pickle
import pickletools
import subprocess
import sys
import typing

import pydantic
import pytest
import timetier
from programs import public_objects
from programs.releases import PREVIOUS_COMMIT, PREVIOUS_VERSION, unpack
from support.waiting import TIMEOUT_S

CLASSES = [name for name in timetier.__all__ if isinstance(getattr(timetier, name), type)]
HANDLES = {"Consumer", "LocalStore", "Store", "Table", "Work"}  # see `test_tasks_of_other_releases.py`
# These have no public name in 0.9, so it reads them only by these paths.
INNER_PARTS = {
    "Batch": {"timetier.cluster.client.batches"},
    "Explanation": {"timetier.cluster.admin.explanation"},
    "TableFacts": {"timetier.cluster.placement.topology"},
}


def modules_in(pickled):
    named = {str(argument).split()[0] for code, argument, _ in pickletools.genops(pickled) if code.name == "GLOBAL"}
    return {module for module in named if module.startswith("timetier")}


@pytest.mark.parametrize("name", CLASSES)
def test_a_class_is_pickled_by_its_public_name_and_its_annotations_resolve(name):
    kind = getattr(timetier, name)
    assert pickle.dumps(kind, 0) == f"ctimetier\n{name}\np0\n.".encode()
    assert pickle.loads(pickle.dumps(kind)) is kind
    if name.removeprefix("Async") not in HANDLES:
        assert typing.get_type_hints(kind).keys() >= kind.__annotations__.keys()
        assert typing.ForwardRef not in map(type, kind.__annotations__.values()), "msgspec fails on Python 3.14"


def test_pydantic_knows_the_fields_of_results():
    page = pydantic.TypeAdapter(timetier.Page[bytes]).validate_python(([("1", b"x", b"", 1, 2)], 1, None))
    assert page == timetier.Page([timetier.Item(1, b"x", b"", 1, 2)], 1, None)
    assert "ReplicaView" in pydantic.TypeAdapter(timetier.Explanation).json_schema()["$defs"]


@pytest.mark.long
def test_results_and_errors_name_no_inner_module():
    objects = public_objects.make()
    assert objects.keys() == {name for name in CLASSES if name.removeprefix("Async") not in HANDLES}
    for name, one in objects.items():
        assert type(one) is getattr(timetier, name)
        assert modules_in(pickle.dumps(one, 3)) == {"timetier", *INNER_PARTS.get(name, ())}, name


@pytest.mark.long
@pytest.mark.parametrize("writer", ["this", "previous"])
def test_this_release_and_the_previous_one_read_each_other(tmp_path, writer):
    unpack(PREVIOUS_COMMIT, tmp_path / "timetier", "local_store")

    def run(release, action):
        variables = os.environ | ({"PYTHONPATH": str(tmp_path)} if release == "previous" else {})
        command = [sys.executable, "-P", public_objects.__file__, action, tmp_path / "pickles"]
        done = subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True, timeout=TIMEOUT_S)
        version, found = json.loads(done.stdout)
        assert version == (PREVIOUS_VERSION if release == "previous" else timetier.__version__)
        return found

    written = run(writer, "write")
    assert run("previous" if writer == "this" else "this", "read") == written
