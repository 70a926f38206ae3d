"""Both stores implement all of the protocol, and the wrappers of a table pass on all of its calls."""

from __future__ import annotations

import inspect

import pytest
from timetier.actors.client.pickled_tables import UnpickledTable
from timetier.cluster.client.store import AsyncStore
from timetier.cluster.client.store_interface import TableStore
from timetier.cluster.client.table import AsyncTable
from timetier.cluster.client.values.typed_table import TypedTable
from timetier.cluster.http.client.store import RemoteStore


@pytest.mark.parametrize("store", [AsyncStore, RemoteStore])
def test_a_store_implements_the_protocol_by_itself(store: type) -> None:
    assert store.__bases__ == (TableStore,) and not inspect.isabstract(store)


@pytest.mark.parametrize(
    ("wrapper", "inherited"), [(TypedTable, {"write"}), (UnpickledTable, {"consume", "iterate", "write"})]
)
def test_a_wrapper_of_a_table_inherits_only_the_calls_that_make_other_calls(wrapper: type, inherited: set[str]) -> None:
    calls = {name for name in vars(AsyncTable) if not name.startswith("_")}
    assert calls - vars(wrapper).keys() == inherited
