"""The last store that is closed ends the connection to Ray, but never in the middle of a call."""

from __future__ import annotations

import threading

import pytest
from timetier.actors.runtime.ray_refcount import RayRefCount


@pytest.fixture
def left() -> list[None]:
    return []


@pytest.fixture
def refcount(left: list[None]) -> RayRefCount:
    return RayRefCount(lambda: left.append(None), threading.RLock())


def test_only_the_last_store_leaves_and_only_once(refcount: RayRefCount, left: list[None]) -> None:
    first, second = refcount.acquire(), refcount.acquire()
    assert not refcount.release(first, leave=True)
    assert refcount.release(second, leave=True)
    refcount.disconnect_if_unused()
    refcount.disconnect_if_unused()
    assert len(left) == 1


def test_a_call_that_outlasts_its_store_leaves_when_it_ends(refcount: RayRefCount, left: list[None]) -> None:
    store = refcount.acquire()
    with refcount.held():
        assert not refcount.release(store, leave=True)
        refcount.disconnect_if_unused()
        assert not left
    assert len(left) == 1


def test_a_store_that_is_opened_before_the_leaving_keeps_the_connection(
    refcount: RayRefCount, left: list[None]
) -> None:
    assert refcount.release(refcount.acquire(), leave=True)
    refcount.acquire()
    refcount.disconnect_if_unused()
    assert not left


def test_neither_a_call_nor_a_dropped_store_leaves(refcount: RayRefCount, left: list[None]) -> None:
    closed, dropped = refcount.acquire(), refcount.acquire()
    refcount.release(closed, leave=True)
    assert not refcount.release(dropped, leave=False)
    with refcount.held():
        pass
    assert not left
