"""What a case works with: one interface of one system, seeded input, and the clock.

A case is written once, as a coroutine. On a blocking interface it never suspends, and so needs no event loop.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import time
from collections.abc import AsyncIterable, Callable, Coroutine, Iterator, Sequence
from itertools import islice
from random import Random
from typing import Any, NamedTuple

from ..harness.processes import cpu_seconds, start_family_clock
from .data import HOT, SUNK, TYPED, VALUE_BYTES, WRITTEN, Data, Row, times, value_of

BLOCKING, ASYNC, HTTP, LOCAL, POSTGRES = INTERFACES = "blocking", "async", "http", "local", "postgres"
_SETTLE_S = 0.002  # for the last notices to other replicas


def without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a case has awaited something on a blocking interface")


class Side(NamedTuple):
    """An open interface. `connect`: opens another store of the same kind. `pids`: of the servers."""

    name: str
    store: Any
    connect: Callable[[], Any]
    pids: Sequence[int]
    run: Callable[[Coroutine[Any, Any, Any]], Any] = without_loop


class Caller:
    """One round of one case. `name`: of that round, for what it creates. `repeats`: how many calls it should time."""

    def __init__(self, side: Side, data: Data, name: str, repeats: int, *, is_typed: bool) -> None:
        self.side, self.store, self.data, self.repeats = side, side.store, data, repeats
        self.random = Random(f"{data.seed} {name}")  # the same input for each interface
        self.cpu_s, self.calls, self.items = 0.0, 0, 0
        self._name, self._names, self._is_typed = f"{side.name}-{name}", 0, is_typed
        self.hot, self.written = self.table(TYPED if is_typed else HOT), self.table(WRITTEN)
        self.sunk = self.store.table(SUNK)

    def table(self, name: str) -> Any:
        return self.store.table(name, values="json" if self._is_typed else "bytes")

    def new_name(self) -> str:
        """Return the name of an owner, a table or a group that does not exist."""
        self._names += 1
        return f"{self._name}-{self._names}"

    def value(self, size: int = VALUE_BYTES) -> Any:
        return value_of(self.random, size, is_typed=self._is_typed)

    def new_rows(self, count: int, *, each: int = 10, size: int = VALUE_BYTES) -> list[Row]:
        """Return items of new owners, `each` to one."""
        owners = [self.new_name() for _ in range(0, count, each)]
        return [(owners[at // each], when, self.value(size)) for at, when in enumerate(times(self.random, count))]

    async def stored_rows(self, count: int, *, each: int = 10, size: int = VALUE_BYTES, table: Any = None) -> list[Row]:
        """Do the same, and write them: by default to `written`."""
        rows = self.new_rows(count, each=each, size=size)
        await result((table or self.written).write(rows))
        return rows

    def owners(self, count: int) -> list[str]:
        return self.random.sample(self.data.owners, count)

    def keys(self, count: int) -> list[tuple[str, int]]:
        return self.random.sample(self.data.keys, count)

    @contextlib.contextmanager
    def clock(self, *, calls: int = 1, items: int = 1, of_family: bool = False) -> Iterator[None]:
        """Count the CPU of a block. `of_family`: of all descendants of this process, since the block starts some."""
        pids = [os.getpid(), *self.side.pids]
        time.sleep(_SETTLE_S)
        read = start_family_clock() if of_family else lambda: cpu_seconds(pids)
        before = 0.0 if of_family else read()
        yield
        time.sleep(_SETTLE_S)
        self.cpu_s += read() - before
        self.calls += calls
        self.items += items

    async def time(self, call: Callable[..., Any], make: Callable[[], Any] = tuple, items: int = 1) -> None:
        """Time `repeats` calls of `items` items each. `make`: returns the arguments of one, before the clock runs."""
        arguments = [await result(make()) for _ in range(self.repeats)]
        with self.clock(calls=self.repeats, items=items * self.repeats):
            for one in arguments:
                if inspect.isawaitable(found := call(*one)):
                    await found


async def result(returned: Any) -> Any:
    """Return the result of a call of any interface."""
    return await returned if inspect.isawaitable(returned) else returned


async def take(items: Any, count: int) -> None:
    """Take this many elements of an iterator of any interface."""
    if isinstance(items, AsyncIterable):
        steps = aiter(items)
        for _ in range(count):
            await anext(steps)
    else:
        assert sum(1 for _ in islice(items, count)) == count, "the iterator has ended early"


def close(thing: Any) -> Any:
    """Close a store, a watch or a consumer; pass what this returns to `result`."""
    return thing.aclose() if hasattr(thing, "aclose") else thing.close()
