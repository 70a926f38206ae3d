"""Removes the receipts and the popped items that have expired (`state/receipts.py`), in sweeps (*pure*).

The receipts of a timeline lie in the order of their age, so a sweep passes over at most a slice of young ones in each.
It needs no record on disk: each boot begins with one. Every replica goes by its own view of the group's time.

An old receipt with holds stays. Each sweep hands it to the node, which finds out whether these have ended.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace

from ....model.timelines.holds import Hold, holds_in
from ....model.timelines.id_kinds import has_holds
from ..state.core import Core
from ..state.engine import NAME
from ..state.receipts import decode_receipt, encode_receipt, popped_at_us
from ..state.row_kinds import POPPED, RECEIPT
from ..state.rows import VERSION_BYTES, prefix_end
from ..state.slice_budget import take_slice

SWEEPS = 24  # within `keys_for`
_SLICE_BYTES = 32 << 10
MOST_HELD = 500  # receipts that wait for the node, at which a sweep pauses
_FAR_AHEAD_US = 3_600_000_000


class OldReceipts:
    """The sweeps of one replica.

    `held`: old receipts with their holds, by name, for the node to take. `released`: for it to add those whose holds
    have all ended, each with the time.
    """

    def __init__(self, core: Core) -> None:
        self.held: dict[bytes, set[Hold]] = {}
        self.released: dict[bytes, int] = {}
        self._core = core
        self._running: Iterator[bool] | None = None
        self._began_us: int | None = None

    def run(self) -> bool:
        """Run one slice. True if there is more to do at once."""
        core = self._core
        if self.released:
            for _ in range(min(len(self.released), core.settings.slice_rows)):
                name, ended_us = self.released.popitem()
                # It lasts for the time between two sweeps, for a worker that has lost the work and still writes.
                core.receipts.release(name, ended_us - int(core.settings.keys_for_s * 1e6 * (1 - 1 / SWEEPS)))
            return True
        if len(self.held) >= MOST_HELD:
            return False
        if self._running is None:
            if not core.receipts.may_have_any:
                return False
            now_us = core.deletion_time_us()
            every_us = min(core.settings.keys_for_s / SWEEPS, core.settings.popped_for_s) * 1e6
            if self._began_us is not None and abs(now_us - self._began_us) < every_us:
                return False
            self._running, self._began_us = self._sweep(), now_us
        if next(self._running, None) is None:
            self._running = None
        return self._running is not None

    def _sweep(self) -> Iterator[bool]:
        yield from self.erase_popped(any_age=False)
        core, at = self._core, RECEIPT
        while rows := self._slice(at, RECEIPT):
            until_us, now_us = core.receipts.expired_until_us(), core.wall_us()
            receipts = [(name, decode_receipt(row)) for name, row in rows]
            name, last = receipts[-1]
            is_young = until_us < last.time_us <= now_us + _FAR_AHEAD_US
            at = prefix_end(name[:-VERSION_BYTES]) if is_young else name + b"\x00"
            if expired := [(name, receipt) for name, receipt in receipts if not receipt.lasts_beyond(until_us)]:
                core.receipts.delete(expired)
                core.counters.add("receipts_expired", len(expired))
            for name, receipt in receipts:
                if receipt.time_us <= until_us and has_holds(receipt.request_ids):
                    self.held[name] = holds_in(receipt.request_ids)
                elif max(receipt.time_us, receipt.renewed_us) > now_us + _FAR_AHEAD_US:
                    # A wrong clock must not keep it for good.
                    receipt.time_us, receipt.renewed_us = min(receipt.time_us, now_us), min(receipt.renewed_us, now_us)
                    core.engine.put(name, encode_receipt(receipt))
            yield True

    def erase_popped(self, *, any_age: bool) -> Generator[bool, None, int | None]:
        """Delete popped items: all, or the expired ones. Return the time of the oldest that stays, None for none."""
        core, at, oldest_us = self._core, POPPED, None
        keep_us = min(core.settings.keys_for_s, core.settings.popped_for_s) * 1e6
        while core.receipts.may_have_any and (rows := self._slice(at, POPPED)):
            earliest_us, latest_us = core.deletion_time_us() - keep_us, core.wall_us() + keep_us
            for name, row in rows:
                time_us = popped_at_us(row)
                if any_age or not earliest_us < time_us < latest_us:
                    core.engine.delete(name)
                elif oldest_us is None or time_us < oldest_us:
                    oldest_us = time_us
            at = rows[-1][NAME] + b"\x00"
            yield True
        return oldest_us

    def _slice(self, low: bytes, kind: bytes) -> list[tuple[bytes, bytes]]:
        settings = replace(self._core.settings, slice_bytes=_SLICE_BYTES)
        return take_slice(self._core.engine.scan_once(low, prefix_end(kind)), settings)[0]
