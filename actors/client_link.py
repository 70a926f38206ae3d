"""Access of clients to the Router. Unlike nodes, they may outlive their Ray."""

from __future__ import annotations

from typing import Any

from ..cluster.errors import Unavailable
from .router_link import RouterLink


class ClientLink(RouterLink):
    """A `RouterLink` that looks up the Router again after each failure: it may run in a new Ray by then."""

    _is_closed = False

    def close(self) -> None:
        """Refuse further calls: after this process has left Ray, a call would start a new one."""
        self._is_closed = True
        self._handle = None

    async def call(self, method: str, *arguments: Any, timeout_s: float = 10.0) -> Any:
        """See `RouterLink.call`."""
        if self._is_closed:
            raise Unavailable("the store is closed: connect again")
        try:
            return await super().call(method, *arguments, timeout_s=timeout_s)
        except Unavailable:
            self._handle = None
            raise
