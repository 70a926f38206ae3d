"""Brings a timeline's receipts (`state/receipts.py`) to a replica that is about to get its state (*pure*).

A busy timeline has far more receipts than memory holds, or than could be sent while its log tail is kept. So they come
before the state, by version, from the first that the receiver lacks; the last of them come with the state's first
installment. They are facts about chosen entries, so the receiver writes them at once, whether or not the state follows.

The entries that wait for consumer groups (`state/kept_changes.py`) are such facts too, and travel in the same
installments.
"""

from __future__ import annotations

from ....model.messages import NO_BALLOT, NO_BOOT_ID, CopiedReceipts, Fetch, State
from ..state.core import Core
from ..state.kept_changes import bytes_of
from ..state.receipts import DELETED_ONE, decode_receipt, popped_key, receipt_key
from ..state.rows import version_of
from ..state.timeline import Timeline

MAX_COPYING = 1_000  # timelines whose progress is remembered; others begin again
_ROW_OVERHEAD = 400  # keeps an installment of small receipts to some milliseconds of work


def put_receipts(core: Core, key: bytes, rows: list[tuple[int, bytes, bytes]]) -> None:
    """Write the `CopiedReceipts.rows` of a timeline."""
    for version, row, popped in rows:
        core.receipts.put_copy(receipt_key(key, version), row)
        if popped:
            core.engine.put(popped_key(key, decode_receipt(row).request_ids[0], version), popped)


class ReceiptCopies:
    """Both sides of copying receipts, for all timelines of one replica."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._due: dict[bytes, float] = {}  # when the next installment of a timeline should have arrived

    def read(self, timeline: Timeline, message: Fetch, up_to: int | None = None) -> CopiedReceipts:
        """Return the next receipts that the sender of a `Fetch` lacks. `up_to`: another version than the timeline's."""
        engine, key, up_to = self._core.engine, timeline.key, timeline.chosen if up_to is None else up_to
        found = CopiedReceipts(min(max(message.first - 1, message.receipts_to, 0), up_to))
        if not self._core.receipts.may_have_any:
            return found
        size = 0
        for name, row in engine.scan(receipt_key(key, found.after + 1), receipt_key(key, up_to + 1)):
            if size >= self._core.settings.transfer_bytes:
                found.more = True
                break
            receipt, version = decode_receipt(row), version_of(name)
            may_have_popped = receipt.effect == DELETED_ONE
            popped = (may_have_popped and engine.get(popped_key(key, receipt.request_ids[0], version))) or b""
            found.rows.append((version, row, popped))
            size += len(row) + len(popped) + _ROW_OVERHEAD
        return found

    def read_with_changes(self, timeline: Timeline, message: Fetch) -> CopiedReceipts:
        """Do the same as `read`, and add the entries of the same versions if consumer groups may need them."""
        found, kept, size = self.read(timeline, message), self._core.kept, 0
        if not kept.covers(timeline.key):
            return found
        found.expiries = kept.expiries(timeline.key)
        first = kept.first_since(timeline, found.after, 0)
        for entry in kept.after(timeline, first.version - 1) if first else ():
            if found.more and entry.version > found.rows[-1][0]:
                break
            if size >= self._core.settings.transfer_bytes:
                found.rows, found.more = [row for row in found.rows if row[0] < entry.version], True
                break
            found.entries.append(entry)
            size += bytes_of(entry)
        return found

    def send_alone(self, timeline: Timeline, peer: int, receipts: CopiedReceipts) -> None:
        """Send receipts that are not the last ones."""
        if self._core.outbox.has_room(receipts.nbytes(), timeline.last_write_batch):
            installment = State(timeline.key, timeline.chosen, NO_BALLOT, NO_BOOT_ID, 0, 0, [], b"", b"", [], [])
            installment.receipts = receipts
            self._core.outbox.send(peer, installment, timeline.last_write_batch)

    def complete_to(self, timeline: Timeline) -> int:
        """Return the version up to which this replica has the receipts of a timeline."""
        copied = self._core.receipts.copied.get(timeline.key, 0)
        return copied if timeline.key in self._core.timelines.relearned else max(timeline.chosen, copied)

    def take(self, timeline: Timeline, sender: int, receipts: CopiedReceipts, now: float) -> bool:
        """Write receipts. Return whether their state can be taken; if not, the next ones are requested."""
        core, key, known = self._core, timeline.key, self.complete_to(timeline)
        has_gap = receipts.after > known  # it answers an earlier boot, which had more
        new = [] if has_gap else [(version, row, popped) for version, row, popped in receipts.rows if version > known]
        assert not new or receipts.after <= known, "A replica has all receipts up to its version"
        put_receipts(core, key, new)
        entries = [] if has_gap else [entry for entry in receipts.entries if entry.version > known]
        core.kept.take_copies(key, entries, receipts.expiries)
        reached = max([version for version, _, _ in new[-1:]] + [entry.version for entry in entries[-1:]], default=0)
        if reached:
            core.receipts.copied[key] = reached
            core.timelines.note_copied(key, receipts.nbytes())
        is_last = not (has_gap or receipts.more)
        # Only one request is kept under way: the answer to a repeated one brings nothing new.
        if not is_last and (reached or now >= self._due.get(key, now)):
            self._due[key] = now + core.settings.fetch_timeout_s
            first = 0 if timeline.repairing else timeline.chosen + 1
            core.outbox.send(sender, Fetch(key, first, receipts_to=self.complete_to(timeline)))
        if is_last:
            self._due.pop(key, None)
        else:
            timeline.asked_until = self._due[key]
        for remembered in (self._due, core.receipts.copied):
            if len(remembered) > MAX_COPYING:
                del remembered[next(iter(remembered))]
        return is_last
