"""Decides which blocks get stripes (*pure*).

Data that repeat far apart, as in a document that grows, take several times the space in stripes. Only encoding a block
both ways shows that. To save the sink's time, that is done for some blocks of a table, which decide for the others.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from .ipc_file import message_of
from .rows import Lengths, Rows
from .stripes import striped

_TRIAL_EVERY = 8  # blocks


class StripeLimits(NamedTuple):
    """`raw_bytes`: of a stripe's rows before encoding; more if it would have fewer than about `least_rows`.

    `most_growth`: of the blocks' size, beyond which they get no stripes.
    """

    raw_bytes: int = 32 << 10  # half as much takes another tenth of space
    least_rows: int = 128  # a stripe costs the sink as much as a dozen rows do
    most_growth: float = 1.2


STRIPE_LIMITS = StripeLimits()


class Striping:
    """Encodes blocks of one table."""

    def __init__(self, limits: StripeLimits = STRIPE_LIMITS) -> None:
        self._limits = limits
        self._blocks = 0
        self._whole_bytes = self._striped_bytes = 0  # of the trials, of which each counts half as much as the next

    def message_of(self, batch: Any, rows: Rows, lengths: Lengths) -> bytes:
        """Return the message of a block, given its rows in both forms."""
        limits = self._limits
        size = max(limits.raw_bytes, limits.least_rows * int(lengths.sum()) // len(rows))
        cuts = [0, *[high for _, high in rows.cuts(len(rows), size, lengths)]]
        if len(cuts) == 2:
            return message_of(batch)
        is_trial, self._blocks = not self._blocks % _TRIAL_EVERY, self._blocks + 1
        if not is_trial:
            do_stripes_pay = self._striped_bytes <= limits.most_growth * self._whole_bytes
            return striped(batch, cuts, rows.owners) if do_stripes_pay else message_of(batch)
        whole, in_stripes = message_of(batch), striped(batch, cuts, rows.owners)
        self._whole_bytes = self._whole_bytes // 2 + len(whole)
        self._striped_bytes = self._striped_bytes // 2 + len(in_stripes)
        return in_stripes if len(in_stripes) <= limits.most_growth * len(whole) else whole
