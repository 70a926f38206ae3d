"""Receipts (`receipts.py`) as a backup has them: `TimelineState.receipts` (*pure*).

They are the rows as they are stored, so they keep their times and their holds, and only a restore decodes them.
"""

from __future__ import annotations

import msgspec

from .core import Core
from .receipts import decode_receipt, popped_at_us, popped_key, receipt_key

SavedReceipt = tuple[int, bytes, bytes]
"""A version, the row of its receipt, and the row of its popped item or b""."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[SavedReceipt]).decode


def encode_saved(receipts: list[SavedReceipt]) -> bytes:
    """Encode receipts of one timeline, whose versions ascend; b"" for none."""
    return _encode(receipts) if receipts else b""


def decode_saved(saved: bytes) -> list[SavedReceipt]:
    """Do the reverse. Raises msgspec.DecodeError."""
    return _decode(saved) if saved else []


def without_popped(saved: bytes) -> bytes:
    """Return the same receipts as if their popped items had been erased."""
    return encode_saved([(version, row, b"") for version, row, _ in decode_saved(saved)])


def put_saved(core: Core, timeline: bytes, saved: bytes) -> None:
    """Write the receipts and the popped items that have not expired. It reads nothing, so it commits nothing."""
    until_us = core.receipts.expired_until_us()
    popped_until_us = core.deletion_time_us() - core.settings.popped_for_s * 1e6
    for version, row, popped in decode_saved(saved):
        receipt = decode_receipt(row)
        if receipt.lasts_beyond(until_us):
            core.receipts.put_copy(receipt_key(timeline, version), row)
            if popped and popped_at_us(popped) > popped_until_us:
                core.engine.put(popped_key(timeline, receipt.request_ids[0], version), popped)
