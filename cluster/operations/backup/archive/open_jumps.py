"""Applies the jump of an open entry to the state that a backup has read (*pure*); see `replica/state/jumps.py`.

A replica stores such an entry under the next number. But it may have been acknowledged with the version that it jumps
to, and links, positions and the ids of its appended items then name that one.
"""

from __future__ import annotations

from msgspec.structs import replace

from ....model.messages import TimelineState
from ....model.messages.deletion_summary import DeletionSummary
from ....nodes.replica.state.rows import VERSION_BYTES
from ....nodes.replica.state.saved_receipts import decode_saved, encode_saved


def with_jump(state: TimelineState) -> TimelineState:
    """Return a state, or an installment of one, as it is once its last entry is applied."""
    if not (version := state.jumps_to):
        return state
    number = state.version
    old, new = number.to_bytes(VERSION_BYTES), version.to_bytes(VERSION_BYTES)

    def moved(entry: int) -> int:
        return version if entry == number else entry

    def before(hidden: int) -> int:
        """An entry hides the rows up to the version before its own."""
        return moved(hidden + 1) - 1

    deletions = DeletionSummary.decode(state.deletions)
    deletions.through = version
    deletions.cleared, deletions.unknown = moved(deletions.cleared), moved(deletions.unknown)
    deletions.batches = None
    deletions.spans = [replace(span, version=moved(span.version)) for span in deletions.spans]
    receipts = [(moved(entry), row, popped) for entry, row, popped in decode_saved(state.receipts or b"")]
    return replace(
        state,
        version=version,
        jumps_to=0,
        wiped=state.wiped and before(state.wiped),
        deleted_spans=tuple(span._replace(version=before(span.version)) for span in state.deleted_spans),
        request_ids=[(version, ids) for entry, ids in state.request_ids if entry == number],  # a log has no gaps
        row_keys=[name[:-VERSION_BYTES] + new if name.endswith(old) else name for name in state.row_keys],
        deletions=state.deletions and deletions.encode(),
        receipts=state.receipts and encode_saved(receipts),
    )
