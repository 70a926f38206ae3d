"""A reference count of this process's connection to Ray: closing the last store disconnects."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator


class RayRefCount:
    """Counts the open stores and the running calls that use the connection.

    `leave` is the blocking function that disconnects. `lock` is held while connecting or disconnecting.
    """

    def __init__(self, leave: Callable[[], None], lock: threading.RLock) -> None:
        self._leave = leave
        self._lock = lock
        self._pid = os.getpid()
        self._references: set[object] = set()
        self._wants_to_leave = False

    def acquire(self) -> object:
        """Add a reference for a store and return it, without blocking.

        Another thread may be disconnecting at this moment, so the caller must connect inside `held`.
        """
        reference = object()
        self._references.add(reference)
        return reference

    def release(self, reference: object, *, leave: bool) -> bool:
        """Remove a reference, without blocking. Return whether the caller should call `disconnect_if_unused`.

        With `leave=False` the connection stays open even if this was the last reference.
        """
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
