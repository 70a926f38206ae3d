"""The settings of a restore, and its calls to the storage replicas."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TypeVar

from ....base.node_names import in_tiers
from ....base.support.backoff import Backoff
from ....errors import InvalidRequest, ProtocolError, TimeTierError, Unavailable
from ....infra.scripting.view import View
from ....infra.transports.base import CallError, Then, Transport
from ....model.config import defaults
from ....model.messages import (
    AskRestore,
    AskRestored,
    BeginRestore,
    Message,
    Restore,
    RestoreInfo,
    RestoreWrite,
    Write,
    raise_failure,
)
from ...sink.settings import SinkSettings
from ..archive.erasure_files import DRILL
from ..archive.format import YOUNG_S
from .link_rewriter import FILE_BYTES

_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 2.0

M = TypeVar("M", bound=Message)


@dataclass(frozen=True, slots=True)
class RestoreSettings:
    """Settings of a restore.

    `bytes_per_s`: rate limit for data sent to the cluster, 0 for none. `message_bytes`: approximate size of the states
    in one message. `max_wait_s`: how long a node may be unavailable. `request_id_entries`: the cluster's setting
    (`storage.request_id_entries`). `young_s`: a timeline keeps its request ids if it was written so shortly before the
    backup. `include_erased`: leave the owners who were erased since the backup as they are in it.
    `role`: what the cluster is to be (`families.py`).
    """

    bytes_per_s: float = 0.0
    message_bytes: int = 4 << 20
    waiting_bytes: int = 16 << 20
    max_wait_s: float = 60.0
    request_id_entries: int = defaults.STORAGE_REQUEST_ID_ENTRIES
    young_s: float = YOUNG_S
    file_bytes: int = FILE_BYTES
    calls: SinkSettings = field(default_factory=lambda: SinkSettings(call_timeout_s=30.0))
    include_erased: bool = False
    role: str = DRILL


class RestoreEnded(InvalidRequest):
    """Another command has finished or abandoned the restore that this one was working on."""


def is_under_way(view: View, restore: str) -> bool:
    """Return whether the cluster is closed for this restore, as far as the view knows."""
    restoring = view.routing.topology.restoring
    return restoring is not None and restoring.restore == restore


def require_under_way(view: View, restore: str) -> None:
    """Raise RestoreEnded unless `is_under_way`. Nodes refuse too, but as if they had yet to hear of it."""
    if not is_under_way(view, restore):
        raise RestoreEnded(f"the restore {restore} has ended")


class WhileClosed:
    """A transport whose writes the cluster takes for as long as it is closed for this restore, and no longer."""

    def __init__(self, transport: Transport, restore: str) -> None:
        self._transport, self._restore = transport, restore
        self.call, self.send, self.update, self.close = (
            transport.call,
            transport.send,
            transport.update,
            transport.close,
        )

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        sent = RestoreWrite(self._restore, message) if isinstance(message, Write) else message
        self._transport.begin(node, sent, timeout_s, then)


class Replicas:
    """All storage replicas: each of them has to respond."""

    def __init__(self, view: View, transport: Transport, restore: str, settings: RestoreSettings) -> None:
        self._view = view
        self._transport = transport
        self._restore = restore
        self._settings = settings
        self._was_under_way = False

    async def ask_all(self, message: Message, want: type[M]) -> dict[str, M]:
        """Return each replica's response. Raises the error of the first one that rejects the request."""
        names = in_tiers(self._view.routing.topology.node_names(), "storage")
        answers = await asyncio.gather(*(self.ask(node, message, want) for node in names))
        return dict(zip(names, answers, strict=True))

    async def ask(self, node: str, message: Message, want: type[M], work_s: float = 0.0) -> M:
        """Return a replica's response, with retries. Raises Unavailable if it is unavailable for too long.

        `work_s`: how much longer than others this request may take.
        """
        ends_s = self._view.now() + self._settings.max_wait_s
        backoff = Backoff(_PAUSE_S, _LONGEST_PAUSE_S)
        while True:
            if isinstance(message, BeginRestore | Restore | AskRestored):
                require_under_way(self._view, self._restore)
            try:
                answer = await self._transport.call(node, message, self._settings.calls.call_timeout_s + work_s)
                raise_failure(answer)
                if isinstance(answer, want):
                    return answer
                raise ProtocolError(f"{node} sent an unexpected response: {type(answer).__name__}")
            except (Unavailable, CallError) as error:
                if self._view.now() > ends_s:
                    raise Unavailable(
                        f"{node} is required for the restore, but does not respond ({error.message}): run the same "
                        "command again to resume"
                    ) from None
            await asyncio.sleep(backoff.next_s())
            if isinstance(message, Restore):
                await self._begin_again(node)

    async def _begin_again(self, node: str) -> None:
        """Mark a replica again: one that has lost its data has lost its mark too."""
        try:
            await self._transport.call(node, BeginRestore(self._restore), self._settings.calls.call_timeout_s)
        except TimeTierError:
            return  # it is marked after the next request that fails

    async def wait_for_phase(self, *phases: str) -> str:
        """Wait until each replica has learned of one of these phases ("": of the end), and the view of the restore.

        Return the first replica's phase. Raises RestoreEnded, Unavailable.
        """
        ends_s, needs_restore = self._view.now() + self._settings.max_wait_s, "" not in phases
        while True:
            info = await self.ask_all(AskRestore(), RestoreInfo)
            behind = [node for node, reported in info.items() if reported.phase not in phases]
            self._was_under_way |= is_under_way(self._view, self._restore)
            if needs_restore and self._was_under_way:
                require_under_way(self._view, self._restore)
            elif needs_restore:
                behind.append("this command")
            if not behind:
                return next(iter(info.values())).phase
            if self._view.now() > ends_s:
                raise Unavailable(f"{behind[0]} gets no updates from the Router: run the same command again to resume")
            await asyncio.sleep(_PAUSE_S)
