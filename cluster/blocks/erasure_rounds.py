"""The sink's progress in erasing deleted values from cold files, stored with the record of its runs (*pure*)."""

from __future__ import annotations

import msgspec

from ..keys import item_key, timeline_key

RECORD_KEY = item_key(0, b"run")
POPPED_SHARE = 0.25  # of `erase_within`, for which a popped item may be kept

# Steps of a round, see `sink/erasure.py`.
BLOCKS, FILES, REMOVAL, ENDED = "blocks", "files", "removal", "ended"


class ErasureRound(msgspec.Struct, frozen=True):
    """One pass over the cold tier, which erases what was deleted, replaced or had expired before `began_us`.

    `due_us`: when it should have begun. `bucket`: the next one in step `BLOCKS`. `file`: the last one done in step
    `FILES`. `epoch`: of the run that ended that step. `skipped`: a block that it could not rewrite, and why.
    `quiet_us`: until then a file from before step `REMOVAL` may still turn up in an object store.
    """

    began_us: int
    due_us: int
    step: str = BLOCKS
    bucket: int = 0
    file: str = ""
    epoch: int = 0
    skipped: str = ""
    quiet_us: int | msgspec.UnsetType = msgspec.UNSET


class ErasureRounds(msgspec.Struct, frozen=True):
    """The state of erasure. Times: microseconds since 1970, by the clocks of the runs; 0 for never.

    No cold file has a value that was deleted, replaced or had expired before `erased_us`. `first_us`: when the first
    round began. `within_s`: the setting `erase_within` of the last run.
    """

    erased_us: int = 0
    first_us: int = 0
    within_s: float = 0.0
    last: ErasureRound | None = None


def run_timeline(buckets: int) -> bytes:
    """Return the key of the timeline that holds the record, in a cluster with `buckets` buckets."""
    return timeline_key(b"_timetier", b"sink", buckets)
