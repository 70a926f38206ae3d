"""Base class of transports that wrap another transport."""

from __future__ import annotations

from collections.abc import Mapping

from ...model.messages import Message
from ...model.placement.address import Address
from .base import Transport, is_at_work


class TransportLayer:
    """Forwards everything except calls to the wrapped transport."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def send(self, node: str, message: Message) -> bool:
        return self._transport.send(node, message)

    def is_at_work(self, node: str) -> bool:
        """Return whether the wrapped transport knows that an unresponsive node is busy."""
        return is_at_work(self._transport, node)

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Replace the known addresses of the nodes."""
        self._transport.update(addresses)
