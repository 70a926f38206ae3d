"""Fixtures for an application's tests. Add `pytest_plugins = ["timetier.testing"]` to its top `conftest.py`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
import timetier


@pytest.fixture
def timetier_config() -> dict[str, Any]:
    """The `config` of `timetier_store`. Define a fixture of this name to give tables their policies, for example."""
    return {}


@pytest.fixture
def timetier_store(timetier_config: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Iterator[timetier.LocalStore]:
    """An empty local store. During the test `timetier.connect()` and commands find it, also in child processes."""
    with contextlib.suppress(ImportError):  # so that the store is exempt even if a test imports it later
        import freezegun  # noqa: F401
    with timetier.local(config=timetier_config) as store:
        monkeypatch.setenv("TIMETIER_DATA", str(store.folder))
        for name in ("RAY_ADDRESS", "TIMETIER_NAMESPACE"):  # they would lead a test to a real cluster
            monkeypatch.delenv(name, raising=False)
        yield store


@pytest.fixture
def timetier_gateway(timetier_store: timetier.LocalStore) -> timetier.GatewayAccess:
    """The `url` of a gateway of `timetier_store`, and a `token` that has all rights."""
    return timetier_store.gateway()
