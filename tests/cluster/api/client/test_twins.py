"""A method that `blocking` has made looks to every tool like one that was written out. mypy checks the types."""

from __future__ import annotations

import importlib
import inspect
import pickle
import pydoc
import sys
from pathlib import Path
from typing import Any, assert_type, get_type_hints
from unittest import mock

import pytest
from fakes.client_model import open_store
from timetier import AsyncTable, InvalidRequest, Item, LocalStore, Store, Table


@pytest.mark.parametrize(("kind", "name"), [(Table, "put"), (Store, "tables"), (LocalStore, "sink")])
def test_it_belongs_to_its_class_and_passes_for_no_coroutine_function(kind, name):
    method = getattr(kind, name)
    assert getattr(sys.modules[method.__module__], kind.__name__) is kind
    assert method.__qualname__ == f"{kind.__name__}.{name}"
    assert pickle.loads(pickle.dumps(method)) is method
    assert not inspect.iscoroutinefunction(inspect.unwrap(method))
    for double in (mock.Mock(spec=kind), mock.create_autospec(kind, instance=True)):
        assert not isinstance(getattr(double, name), mock.AsyncMock)


def test_help_and_type_hints_are_those_of_its_twin():
    assert get_type_hints(vars(Table)["timeline"]) == get_type_hints(AsyncTable.timeline)
    text = pydoc.plain(pydoc.render_doc(vars(Table)["get"]))
    assert "\nget(" in text and "timestamp: 'Place'" in text and "Return the item with this timestamp" in text


def test_type_checkers_know_its_arguments_and_the_type_of_its_values():
    with open_store()[0] as store:
        table = store.table("moments", values="text")
        assert assert_type(table.put(owner="alice", timestamp=1, value="a"), int) == 1
        assert assert_type(table.get("alice", 1), Item[str] | None) is not None
        with pytest.raises(TypeError, match="unexpected keyword argument 'idd'"):
            table.get("alice", 1, idd="x")  # type: ignore[call-arg]
        with pytest.raises(InvalidRequest, match="str"):
            table.put("alice", 1, b"a")  # type: ignore[arg-type]


@pytest.mark.long
@pytest.mark.full
def test_editors_that_use_jedi_know_its_parameters_and_its_result(tmp_path):
    jedi: Any = importlib.import_module("jedi")  # it comes with Jupyter's kernel
    project = jedi.Project(tmp_path, added_sys_path=[str(Path(__file__).parents[4] / ".typing")])
    program = "import timetier\ntable: timetier.Table\ntable.timeline("
    (signature,) = jedi.Script(program, project=project).get_signatures()
    assert [one.name for one in signature.params] == list(inspect.signature(vars(Table)["timeline"]).parameters)[1:]
    assert "next" in [one.name for one in jedi.Script(f"{program}'alice').", project=project).complete()]
