"""Pending requests of a storage node, with limits on their number and size."""

from __future__ import annotations

import msgspec

from ...base.support.admission import ITEM_BYTES, REQUEST_BYTES, AdmissionControl
from ...base.support.counters import Counters
from ...errors import OutcomeUnknown, Unavailable
from ...infra.transports.base import Reply
from ...model.messages import AskExcerpts, AskVersions, Check, Message, Settle, Write


class _Request(msgspec.Struct):
    reply: Reply
    gate: AdmissionControl
    requests: int
    nbytes: int
    is_write: bool
    since: float


class PendingRequests:
    """Pending requests by reply id. Reads have limits of their own: they continue while writes wait for a slow disk."""

    def __init__(self, name: str, counters: Counters, *, max_requests: int, max_bytes: int) -> None:
        """The limits apply to each `AdmissionControl`."""
        self.reads = AdmissionControl(name, counters, max_requests=max_requests, max_bytes=max_bytes)
        self.writes = AdmissionControl(name, counters, max_requests=max_requests, max_bytes=max_bytes)
        self._requests: dict[int, _Request] = {}
        self._reply_id = 0

    def enter(self, message: Message, reply: Reply, now: float) -> int:
        """Add a request that arrived at `now`, and return its reply id. Raises Unavailable when there is no room."""
        is_write = isinstance(message, Write)
        gate = self.writes if is_write else self.reads
        requests, nbytes = weight(message)
        gate.enter(requests, nbytes)
        self._reply_id += 1
        self._requests[self._reply_id] = _Request(reply, gate, requests, nbytes, is_write, now)
        return self._reply_id

    def leave(self, reply_id: int) -> Reply | None:
        """Remove a request. Return the callback for its response, None if it was answered already."""
        request = self._requests.pop(reply_id, None)
        if request is None:
            return None
        request.gate.leave(request.requests, request.nbytes)
        return request.reply

    def answer(self, reply_id: int, answer: Message) -> None:
        """Remove a request and send its response."""
        reply = self.leave(reply_id)
        if reply is not None:
            reply(answer)

    def oldest_write(self) -> float | None:
        """Return the arrival time of the oldest pending write, None if there is none."""
        return next((request.since for request in self._requests.values() if request.is_write), None)

    def fail_all(self, reason: str, *, writes_before: float | None = None) -> None:
        """Fail all pending requests, or only the writes that arrived before `writes_before`.

        A failed write may have been applied nevertheless, or may still be.
        """
        for reply_id, request in list(self._requests.items()):
            if writes_before is not None and not (request.is_write and request.since < writes_before):
                continue
            kind = OutcomeUnknown if request.is_write else Unavailable
            reply = self.leave(reply_id)
            if reply is not None:
                reply(kind(reason))


def weight(message: Message) -> tuple[int, int]:
    """Return the number of requests in a message, and the bytes of memory they take until they are answered."""
    if isinstance(message, Write):
        count, items = len(message.timelines), len(message.keys)
        size = sum(map(len, message.values)) + sum(map(len, message.keys)) + ITEM_BYTES * items
        return count, size + REQUEST_BYTES * count
    count = len(message.timelines) if isinstance(message, (Check, AskExcerpts, AskVersions, Settle)) else 1
    return count, REQUEST_BYTES * count
