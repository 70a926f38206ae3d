"""The sink's progress in erasing deleted values from cold files, stored with the record of its runs (*pure*)."""

from __future__ import annotations

import msgspec

from ..keys import item_key
from ..timelines.internal import Internal

RECORD_KEY = item_key(0, b"run")
POPPED_SHARE = 0.25  # the fraction of `erase_within` for which a popped item may be kept
CHANGES_SHARE = 0.5  # the same for a change that waits for a consumer group

# Steps of a round, see `sink/erasure.py`.
BLOCKS, FILES, REMOVAL, ENDED = "blocks", "files", "removal", "ended"


class ErasureRound(msgspec.Struct, frozen=True):
    """One pass over the cold tier, which erases what was deleted, replaced or had expired before `began_us`.

    - `due_us`: when the round should have begun.
    - `bucket`: the next bucket to process in step `BLOCKS`.
    - `file`: the last file processed in step `FILES`.
    - `epoch`: the epoch of the sink run that finished step `FILES`.
    - `skipped`: a block that the round could not rewrite, and the reason.
    - `quiet_us`: until this time, a file written before step `REMOVAL` may still appear in an object store.
    - `missed`: the groups that it has left out since they were down. It begins anew when one of them is back.
    """

    began_us: int
    due_us: int
    step: str = BLOCKS
    bucket: int = 0
    file: str = ""
    epoch: int = 0
    skipped: str = ""
    quiet_us: int | msgspec.UnsetType = msgspec.UNSET
    missed: list[str] | msgspec.UnsetType = msgspec.UNSET


class ErasureRounds(msgspec.Struct, frozen=True):
    """The overall state of erasure. Times are microseconds since 1970 by the sink's clock, or 0 for never.

    - `erased_us`: no cold file has a value that was deleted, replaced or had expired before this time.
    - `first_us`: when the first round began.
    - `within_s`: the setting `erase_within` at the last sink run.
    """

    erased_us: int = 0
    first_us: int = 0
    within_s: float = 0.0
    last: ErasureRound | None = None


def run_timeline(buckets: int) -> bytes:
    """Return the key of the timeline that records the sink's runs, in a cluster with `buckets` buckets."""
    return Internal.SINK.timeline(buckets)
