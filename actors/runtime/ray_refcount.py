"""A reference count of this process's connection to Ray: closing the last store disconnects."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator


class RayRefCount:
    """The holds on the connection. `leave`: disconnects, and blocks. `lock`: held while connecting or disconnecting."""

    def __init__(self, leave: Callable[[], None], lock: threading.RLock) -> None:
        self._leave = leave
        self._lock = lock
        self._pid = os.getpid()
        self._references: set[object] = set()
        self._wants_to_leave = False

    def acquire(self) -> object:
        """Return the hold of a store. Does not block: the connection may be ending, so connect within `borrowed`."""
        reference = object()
        self._references.add(reference)
        return reference

    def release(self, reference: object, *, leave: bool) -> bool:
        """Release a hold. `leave`: whether it may end the connection. Return whether to `disconnect_if_unused`. Does not block."""
        self._wants_to_leave = leave
        self._references.discard(reference)
        return self._is_due()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep the connection for a call into Ray, which may outlast the store that has made it. Blocks."""
        with self._lock:
            reference = self.acquire()
        try:
            yield
        finally:
            self._references.discard(reference)
            self.disconnect_if_unused()

    def disconnect_if_unused(self) -> None:
        """End the connection if the last store was closed, and no call is under way. Blocks."""
        if self._is_due():
            with self._lock:
                if self._is_due():
                    self._wants_to_leave = False
                    self._leave()

    def _is_due(self) -> bool:
        return self._wants_to_leave and not self._references and os.getpid() == self._pid
