"""Interface between a node and the process that runs it: a Ray actor, or a test."""

from __future__ import annotations

from typing import Protocol

from msgspec.structs import replace

from ..base.status.nodes import ServiceStatus
from ..base.support.counters import Counters
from ..base.support.process_usage import LoopLoad
from ..infra.transports.base import Reply
from ..model.messages import Message, Ping, Pong
from ..model.placement.topology import Topology


class Service(Protocol):
    """A node without its process: it handles messages, and sends its own over the transport that it was given."""

    counters: Counters

    async def start(self) -> None:
        """Open the data and start background work. A node that must not serve starts too and reports so in `status`."""

    async def handle(self, message: Message) -> Message | None:
        """Return the response to a message (None for a one-way message). A raised TimeTierError goes to the caller."""

    def begin(self, message: Message, reply: Reply) -> bool:
        """Respond to a message without a task, at once or later. Return False if it has to go to `handle`."""

    def update(self, topology: Topology) -> None:
        """Apply a changed topology."""

    def status(self) -> ServiceStatus:
        """Return state (`state`: one word, `reason`: why, when it does not serve) and figures, ready for JSON."""

    async def stop(self) -> None:
        """Stop background work and close the data."""


async def answer_ping(service: Service, load: LoopLoad) -> Pong:
    """Return the response of a running node to a `Ping`: what its service knows of the disk, and its process's load."""
    pong = await service.handle(Ping())
    assert isinstance(pong, Pong), "every service answers pings"
    return replace(pong, is_busy=load.is_busy)
