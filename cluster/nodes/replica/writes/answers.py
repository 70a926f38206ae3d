"""Responses to the requests that wait in a replica, and how many are queued (*pure*)."""

from __future__ import annotations

from msgspec.structs import replace

from ....model.messages import CONFLICT, NO_BALLOT, OK, STALE, UNCHANGED, UNKNOWN, Settled, Written, pack_i64
from ....model.timelines.extents import items_in
from ....model.timelines.holds import extent_in, hold_of
from ....model.timelines.id_kinds import HOLD, ids_in
from ..state.core import Core
from ..state.link_index import LinkIndex
from ..state.receipts import CHANGED_NOTHING, DELETED_ONE
from ..state.timeline import Timeline, Waiter, WaitingMessage
from .appends import Appends

NOBODY = -1  # reply id of a job without a caller


class Answers:
    """Responses that a proposer owes its callers. `queued`, `queued_bytes`: writes that wait for their entry."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self.core = core
        self.appends = Appends(core, links)
        self.queued = 0
        self.queued_bytes = 0

    def refuse(self, waiter: Waiter, outcome: int) -> None:
        """Reject a request that can't be accepted."""
        self.answer(waiter, outcome, 0, 0)

    def drop(self, timeline: Timeline, waiter: Waiter, outcome: int, version: int, applied_id: bytes = b"") -> None:
        """Answer a queued request and remove it from the queue. `applied_id`: of the attempt that was applied."""
        applied = waiter
        if applied_id and applied_id != waiter.request_id:  # they have only an alias in common
            applied = replace(waiter, request_id=applied_id, placed=(0, NO_BALLOT))
            for job, index in waiter.jobs:
                job.differed = [*(job.differed or ()), index]
        if outcome == OK and waiter.times is not None:
            # First: after an error it must still be queued.
            self.appends.report_keys(timeline, applied, version, may_differ=applied is not waiter)
        if outcome == OK and waiter.terms is not None:
            outcome = self._report_effect(timeline, applied, version)
        if outcome == OK and applied is not waiter:
            self._report_extent(timeline, waiter, applied_id, version)
        after = timeline.last_write_batch if outcome in (OK, CONFLICT, STALE, UNCHANGED) else 0
        assert outcome != OK or after >= timeline.last_write_batch, "A write is answered after its rows are durable"
        del timeline.waiting[waiter.request_id]
        self.queued -= 1
        self.queued_bytes -= waiter.size
        self.answer(waiter, outcome, version, after)

    def _report_effect(self, timeline: Timeline, waiter: Waiter, version: int) -> int:
        """Return the outcome of a keyed request whose applied attempt may have had another effect."""
        receipts = self.core.receipts
        receipt = receipts.get(timeline.key, version)
        if receipt is None:
            return UNKNOWN  # it has just expired
        if receipt.effect == DELETED_ONE:
            # If its own condition holds right before that entry, it has brought the item, whatever was erased since.
            own = waiter.popped if waiter.if_version == version - 1 else b""
            if popped := own or receipts.popped(timeline.key, waiter.request_id, version):
                _report_popped(waiter, popped)
        return UNCHANGED if receipt.effect == CHANGED_NOTHING else OK

    def _report_extent(self, timeline: Timeline, waiter: Waiter, applied_id: bytes, version: int) -> None:
        """Tell a batch that has an extent that of the attempt which was applied in its place."""
        pieces = HOLD.among(ids_in(waiter.alias))
        is_batch = bool(pieces) and items_in(hold_of(pieces).extent) > 1
        receipt = self.core.receipts.get(timeline.key, version) if is_batch else None
        if receipt and (extent := extent_in(receipt.request_ids, applied_id)):
            _report_popped(waiter, extent)

    def answer(self, waiter: Waiter, outcome: int, version: int, after: int) -> None:
        """Set the outcome of a request in each message that contained it."""
        for job, index in waiter.jobs:
            job.outcomes[index] = outcome
            job.versions[index] = version
            if after > job.after:
                job.after = after
            job.open -= 1
            if not job.open:
                self._reply(job)

    def finish(self, job: WaitingMessage, index: int, outcome: int, version: int, after: int) -> None:
        """Set the outcome of one request of a message; after the last one, respond once batch `after` is durable."""
        job.outcomes[index] = outcome
        job.versions[index] = version
        job.after = max(job.after, after)
        job.open -= 1
        if not job.open:
            self._reply(job)

    def _reply(self, job: WaitingMessage) -> None:
        if job.reply_id != NOBODY:
            outcomes, versions = bytes(job.outcomes), pack_i64(job.versions)
            rest = job.appended or [], job.popped or {}, job.differed or []
            answer = Settled(outcomes, versions) if job.settle else Written(outcomes, versions, *rest)
            self.core.outbox.reply(job.reply_id, answer, job.after)


def _report_popped(waiter: Waiter, popped: bytes) -> None:
    for job, index in waiter.jobs:
        job.popped = job.popped or {}
        job.popped[index] = popped
