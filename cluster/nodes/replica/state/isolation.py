"""Decides whether an unexpected error ends the replica's boot, or only puts a timeline into quarantine (*pure*)."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from ....errors import Unavailable
from ....model.keys import have_right_buckets
from .quarantine import is_node_failure
from .replica_state import ReplicaState


class Isolation:
    """Applies the rules of `quarantine.py`. Unless it `is_on`, every error is raised."""

    drop_relearned: Callable[[bytes], bool]  # `TimelineCache` provides these two
    drop: Callable[[bytes, bytes], None]

    def __init__(self, core: ReplicaState, *, is_on: bool) -> None:
        self._core = core
        self.is_on = is_on
        self.subject = b""  # the timeline that a query is reading, which is blamed for an error; b"" for none

    def can_isolate(self, error: Exception) -> bool:
        """Return whether this boot may go on after an error."""
        return self.is_on and not self._core.is_half_written and not is_node_failure(error)

    def isolate(self, key: bytes, error: Exception) -> None:
        """Put a timeline into quarantine after an error in work for it; raise the error if this boot has to end.

        Callers must not go on with the timeline's object.
        """
        if not self.is_on or is_node_failure(error) or not have_right_buckets([key], self._core.buckets)[0]:
            raise error
        if not isinstance(error, Unavailable) and self.drop_relearned(key):
            self._core.quarantine.add(key, error)
        added = b"" if self._core.quarantine.covers(key) else self._core.quarantine.add(key, error)
        if self._core.is_half_written:
            self.is_on = False  # so that callers further up don't quarantine their own timelines
            raise error
        if not added:
            return
        self.is_on, self._core.is_half_written = False, True  # an error from here on ends the boot
        self.drop(key, added)
        self.is_on, self._core.is_half_written = True, False

    def isolate_and_restart(self, key: bytes, error: Exception) -> NoReturn:
        """Do the same as `isolate` in work on columns, which can't go on without a timeline: so this boot ends."""
        self._core.is_half_written = True
        self.isolate(key, error)
        raise error

    def set_subject(self, key: bytes) -> None:
        """Make a timeline the `subject` of a query. Raises Unavailable if it is in quarantine."""
        self.subject = key
        self._core.quarantine.require_free(key)
