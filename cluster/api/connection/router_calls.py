"""The interface by which a client calls its Router."""

from __future__ import annotations

from typing import Any, Protocol


class RouterCalls(Protocol):
    """A way to the Router: through Ray, or to that of a local store (`socket_calls.py`)."""

    async def call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> Any:
        """See `RouterStub.call`."""
