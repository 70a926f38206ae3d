"""What counts as work, and whose it is.

| measure   | one for each                                                                                          |
|-----------|-------------------------------------------------------------------------------------------------------|
| `calls`   | start or resumption of a Python function of the product, or of another one that the product calls     |
| `sent`    | message: a request, a reply or a one-way frame                                                        |
| `reads`   | key that RocksDB looks up; iterator that it opens, and each seek and step of one                      |
| `writes`  | batch that RocksDB writes, and each row of it                                                         |
| `flushes` | flush of RocksDB's log or memtables                                                                   |

A call into a library, such as one that sets or cancels a timer, is one call whatever the library does inside: that
differs between patch releases of Python, and depends on caches and on the configuration of logging. Functions in C,
compiled modules among them, are no Python calls. The functions of this folder don't count either.

All parts run on one loop. Tasks, timers and callbacks inherit the context of their creator, so `PART` names whose work
is running.
"""

from __future__ import annotations

import contextlib
import gc
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextvars import Context, ContextVar
from types import FrameType
from typing import Any

from timetier.cluster.base.support import native_code

CLIENT, CACHE, REPLICAS = PARTS = ("client", "cache", "replicas")
CALLS, SENT, READS, WRITES, FLUSHES = MEASURES = ("calls", "sent", "reads", "writes", "flushes")

CALLS_ARE_COMPARABLE = sys.version_info[:2] == (3, 11) and sys.platform == "linux" and native_code.IN_USE
"""Later Pythons inline comprehensions, other systems flush in other ways, and uncompiled modules make calls."""

PART: ContextVar[str | None] = ContextVar("part", default=None)

Work = dict[tuple[str, str], Counter[str]]
"""By part and measure: how often each function was called, each type of message sent, or each method of RocksDB."""


def context_of(part: str | None) -> Context:
    """Return a new context whose work is that of a part; of nobody for None."""
    context = Context()
    context.run(PART.set, part)
    return context


class Meter:
    """Adds up work while it is `counting`."""

    def __init__(self) -> None:
        self._work: Work | None = None

    @contextlib.contextmanager
    def counting(self) -> Iterator[Work]:
        """Count the work of this thread. No garbage is collected meanwhile, since finalizers make calls."""
        profile, collects = sys.getprofile(), gc.isenabled()
        self._work = defaultdict(Counter)
        gc.disable()
        sys.setprofile(self._on_event)
        try:
            yield self._work
        finally:
            sys.setprofile(profile)
            self._work = None
            if collects:
                gc.enable()

    def add(self, part: str | None, measure: str, name: str, count: int = 1) -> None:
        if self._work is not None and part is not None:
            self._work[part, measure][name] += count

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        module = _module_of(frame)
        if _is_product(module) or (not module.startswith(__package__) and _is_product(_module_of(frame.f_back))):
            self.add(PART.get(), CALLS, f"{module}.{frame.f_code.co_qualname}")


def _module_of(frame: FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__"))


def _is_product(module: str) -> bool:
    """In a checkout that is named like the package, pytest imports the tests as a part of it."""
    return module.startswith("timetier.") and not module.startswith("timetier.tests.")


class CountedRocks:
    """Stands before a database of rocksdict, or one of its iterators: a profiler would miss calls from C."""

    def __init__(self, real: Any, meter: Meter) -> None:
        self._real = real
        self._meter = meter

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._real, name)
        if name not in _MEASURE_OF_METHOD:
            return method

        def counted(*arguments: Any, **options: Any) -> Any:
            count = 1
            if name == "write":
                count += len(arguments[0])
            elif name == "get" and isinstance(arguments[0], list):
                count = len(arguments[0])
            self._meter.add(PART.get(), _MEASURE_OF_METHOD[name], name, count)
            result = method(*arguments, **options)
            return CountedRocks(result, self._meter) if name in _OPENS_ITERATOR else result

        return counted

    def __iter__(self) -> CountedRocks:
        return self

    def __next__(self) -> Any:
        self._meter.add(PART.get(), READS, "next")
        return next(self._real)


_OPENS_ITERATOR = ("iter", "items", "keys", "values")
_SEEKS = ("seek", "seek_for_prev", "seek_to_first", "seek_to_last")
_MEASURE_OF_METHOD = {
    **dict.fromkeys(("get", "key_may_exist", *_OPENS_ITERATOR, *_SEEKS, "next", "prev"), READS),
    **dict.fromkeys(("write", "put", "delete", "delete_range", "ingest_external_file"), WRITES),
    **dict.fromkeys(("flush_wal", "flush"), FLUSHES),
}
