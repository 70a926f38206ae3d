"""Admission control: a limit on the requests that a node has in progress.

A request is counted with its number of parts and its bytes until its response is sent, so requests that wait for a slow
disk or a slow peer count for as long as they take memory. Beyond the limits the node rejects a request at once, before
it does any work for it, with `Unavailable` and a hint when to retry.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ...errors import Unavailable
from .counters import Counters

RETRY_AFTER_S = 0.1
"""Pause before retrying a request that an overloaded node rejected. Clients double it, with jitter, each time."""

REQUEST_BYTES = 700  # memory for a request, apart from its keys and values
ITEM_BYTES = 150  # memory for a key and its value, apart from their own bytes


class AdmissionControl:
    """Counts the requests and bytes in progress in a node. All methods are called from one thread."""

    def __init__(self, name: str, counters: Counters, *, max_requests: int, max_bytes: int) -> None:
        """`name`: of the node, for error messages. Counter: overload_refusals (requests)."""
        self.max_requests = max_requests
        self.max_bytes = max_bytes
        self.requests = 0
        self.nbytes = 0
        self._name = name
        self._counters = counters

    @contextmanager
    def entered(self, requests: int, nbytes: int) -> Iterator[None]:
        """Count a call while the block runs. Raises Unavailable if that would exceed a limit."""
        self.enter(requests, nbytes)
        try:
            yield
        finally:
            self.leave(requests, nbytes)

    def enter(self, requests: int, nbytes: int) -> None:
        """Count a call until `leave`. Raises Unavailable if that would exceed a limit.

        An idle node admits any call: the limits on single requests are checked elsewhere.
        """
        too_much = self.requests + requests > self.max_requests or self.nbytes + nbytes > self.max_bytes
        if too_much and self.requests:
            self._counters.add("overload_refusals", requests)
            raise overloaded(
                f"{self._name} is overloaded: {self.requests} requests of {self.nbytes} bytes are in progress, "
                f"the limits are {self.max_requests} and {self.max_bytes}"
            )
        self.requests += requests
        self.nbytes += nbytes

    def leave(self, requests: int, nbytes: int) -> None:
        """Stop counting a call that has ended."""
        self.requests -= requests
        self.nbytes -= nbytes


def overloaded(message: str) -> Unavailable:
    """Return the error of an overloaded node. Its field `busy` means that other nodes may be overloaded too."""
    return Unavailable(message, retry_after_s=RETRY_AFTER_S, busy=1)
