"""State that belongs to one process, and that a forked child makes anew.

Each use compares the process's identity, since servers such as uWSGI fork without running Python's fork hooks.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

IS_EMBEDDED = "uwsgi" in sys.modules or not sys.orig_argv
"""Whether Python runs within a server that forks, handles signals and collects its children in C."""

_forks = 0  # between the first process and this one


def this_process() -> int:
    """Return a number that no ancestor of this process had. The pid alone may be that of one that has ended."""
    return os.getpid() | _forks << 32


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


class PerProcess(Generic[T]):
    """Calling it returns this process's value. It takes no lock, so threads may each make one: all get the first.

    `inherit`: makes a child's value from that of its nearest ancestor, in the place of `make`.
    """

    def __init__(self, make: Callable[[], T], inherit: Callable[[T], T] | None = None) -> None:
        self._make = make
        self._inherit = inherit
        # Those of ancestors stay, since their finalizers would act on files and sockets that these still use.
        self._values: dict[int, T] = {}

    def __call__(self) -> T:
        process = this_process()
        if process not in self._values:
            earlier = list(self._values.values())
            self._values.setdefault(process, self._inherit(earlier[-1]) if earlier and self._inherit else self._make())
        return self._values[process]
