"""Both stores implement all of the protocol."""

from __future__ import annotations

import inspect

import pytest
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.store_interface import TableStore
from timetier.cluster.api.http.client.store import RemoteStore


@pytest.mark.parametrize("store", [AsyncStore, RemoteStore])
def test_a_store_implements_the_protocol_by_itself(store: type) -> None:
    assert store.__bases__ == (TableStore,) and not inspect.isabstract(store)
