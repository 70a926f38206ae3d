"""Base class of carriers that wrap another carrier."""

from __future__ import annotations

from collections.abc import Mapping

from ...model.messages import Message
from ...model.placement.address import Address
from .base import Carrier, is_at_work


class CarrierLayer:
    """Forwards everything except calls to the wrapped carrier."""

    def __init__(self, carrier: Carrier) -> None:
        self._carrier = carrier

    def send(self, node: str, message: Message) -> bool:
        """Send a one-way message."""
        return self._carrier.send(node, message)

    def is_at_work(self, node: str) -> bool:
        """Return whether the wrapped carrier knows that an unresponsive node is busy."""
        return is_at_work(self._carrier, node)

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Replace the known addresses of the nodes."""
        self._carrier.update(addresses)
