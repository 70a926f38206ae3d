"""Fixtures for an application's tests. Add `pytest_plugins = ["timetier.testing"]` to its top `conftest.py`.

A test has its store from before its first fixture until after its last, of any scope and in any order of arguments:
fixtures are where tests delete data. The hooks see to that; `actors/client/redirection.py` leads the stores there.
In any other test a store without an address fails, unless a temporary cluster runs.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Mapping
from functools import partial
from typing import Any

import pytest
import timetier

from .actors.client import redirection
from .actors.client.redirection import GUARD_VARIABLE, PLUGIN, Phase, StoreOfTest, has_fixed_connections, state

_FIXTURE = "timetier_store"
_DATA_VARIABLE = "TIMETIER_DATA"
_REAL_STORE_VARIABLES = ("RAY_ADDRESS", "TIMETIER_NAMESPACE", "TIMETIER_URL", "TIMETIER_TOKEN")

Variables = Mapping[str, str | None]


@pytest.fixture
def timetier_config() -> dict[str, Any]:
    """The `config` of `timetier_store`. Define a fixture of this name to give tables their policies, for example."""
    return {}


@pytest.fixture
def timetier_store(timetier_config: dict[str, Any], request: pytest.FixtureRequest) -> timetier.LocalStore:
    """An empty local store. During the test each store of `timetier.connect()` without an address is this one.

    That includes those which were opened earlier, with their tables. Child processes and commands find it too.
    """
    if has_fixed_connections():
        pytest.fail(
            f"a store of timetier.connect() was opened before pytest had loaded {PLUGIN}, so this test would reach its "
            f"real data: close it, or start pytest in a new process with `-p {PLUGIN}`",
            pytrace=False,
        )
    if state.phase is not Phase.TESTING:  # the fixture was imported without the hooks
        request.addfinalizer(_leave_test)
    return (_test or _begin_test()).open(timetier_config)


@pytest.fixture
def timetier_gateway(timetier_store: timetier.LocalStore) -> timetier.GatewayAccess:
    """The `url` of a gateway of `timetier_store`, and a `token` that has all rights."""
    return timetier_store.gateway()


class _Test:
    """What a test with `timetier_store` holds: the store, and the variables that lead child processes to it."""

    def __init__(self) -> None:
        self.destination = StoreOfTest()
        self._store: timetier.LocalStore | None = None
        self._own: Variables = {}
        self._replaced: dict[str, str | None] = {}

    def open(self, config: dict[str, Any]) -> timetier.LocalStore:
        with contextlib.suppress(ImportError):  # so that the store is exempt even if a test imports it later
            import freezegun  # noqa: F401
        self._store = timetier.local(config=config)
        self.destination.folder = self._store.folder
        self._own = {_DATA_VARIABLE: str(self._store.folder), **dict.fromkeys(_REAL_STORE_VARIABLES)}
        self._replaced = _variables()
        _set_variables(self._own)
        return self._store

    def end_shared_setup(self) -> None:
        """Override what fixtures of a wider scope have set up, as if an earlier test had needed them first."""
        if self.destination.is_shared:
            self.destination.is_shared = False
            self.destination.clusters.clear()
            self._replaced |= {name: os.getenv(name) for name, own in self._own.items() if os.getenv(name) != own}
            _set_variables(self._own)

    def restore_variables(self) -> None:
        _set_variables(self._replaced)
        self._replaced = {}

    def end(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(self.restore_variables)
            if self._store is not None:
                stack.callback(self._store.close)
            self.destination.end()


_test: _Test | None = None


def _begin_test() -> _Test:
    global _test
    _test = _Test()
    state.test = _test.destination
    return _test


def _end_test() -> None:
    """Close the test's store. The application's stores still lead there."""
    global _test
    if (test := _test) is not None:
        _test = None
        test.end()


def _leave_test() -> None:
    _end_test()
    state.test = None


def _restore_variables() -> None:
    if _test is not None:
        _test.restore_variables()


def _variables() -> dict[str, str | None]:
    return {name: os.getenv(name) for name in (_DATA_VARIABLE, *_REAL_STORE_VARIABLES)}


def _set_variables(variables: Variables) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def pytest_addoption() -> None:
    """This is the first hook: `pytest_configure` comes only after further `conftest.py` have been imported."""
    redirection.begin_collection()


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    if state.phase is not Phase.TESTING:  # only now: a `conftest.py` may have loaded the environment
        item.config.add_cleanup(partial(_set_variables, {GUARD_VARIABLE: os.getenv(GUARD_VARIABLE)}))
        os.environ.setdefault(GUARD_VARIABLE, redirection.default_place())
    state.phase = Phase.TESTING
    names: list[str] = getattr(item, "fixturenames", [])
    if _FIXTURE in names:
        names.sort(key=lambda name: name != _FIXTURE)  # pytest sets them up in this order
        _begin_test()
    else:
        redirection.begin_test_without_store()
    yield
    if _test is not None:
        _test.end_shared_setup()


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None]:
    is_shared = request.scope != "function"
    if _test is not None and is_shared:
        _test.destination.is_shared = True
    elif _test is not None:
        _test.end_shared_setup()
    before = _variables()
    yield
    if is_shared and _variables() != before:  # it will undo that, perhaps at the end of a test with a store
        request.addfinalizer(_restore_variables)


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_teardown() -> Generator[None]:
    yield
    _end_test()


def pytest_unconfigure() -> None:
    """After Ctrl-C a test has no teardown of its own: its fixtures end with the session."""
    state.phase = Phase.ABSENT
    _end_test()
