"""What the version cache is told of timelines that have changed."""

from __future__ import annotations

from timetier.cluster.model.messages import unpack_i64
from timetier.cluster.nodes.replica.state import loops
from timetier.cluster.nodes.replica.state.version_cache import DIRTY

BUCKET, DIGEST, BATCH = 5, bytes(range(16)), 10
NOTHING = b"", b"", list[int]()


def clean_at_3():
    (timeline,) = loops.begin([BUCKET.to_bytes(4, "big") + b"alice"], [DIGEST])
    timeline.chosen = timeline.noted = 3
    timeline.last_write_batch = BATCH
    return timeline


def told(timeline, durable=BATCH, waiting=None, served=None):
    dirty, clean, versions = loops.changes([timeline], durable, [] if waiting is None else waiting, served)
    return dirty, clean, list(unpack_i64(versions))


def test_an_entry_is_dirty_from_its_vote_until_it_is_chosen_and_durable():
    timeline, waiting = clean_at_3(), list[object]()
    assert told(timeline) == NOTHING
    timeline.accepted, timeline.last_write_batch = (0, (0, 1, 1)), BATCH + 1
    assert (told(timeline, waiting=waiting), timeline.noted, waiting) == ((DIGEST, b"", []), DIRTY, [])
    timeline.accepted, timeline.chosen = timeline.promised, 4
    assert (told(timeline, waiting=waiting), waiting) == (NOTHING, [timeline])
    assert told(timeline, durable=BATCH + 1) == (b"", DIGEST, [4])
    assert told(timeline, durable=BATCH + 1) == NOTHING


def test_while_buckets_move_only_written_timelines_of_served_ones_are_clean():
    assert told(clean_at_3(), served={BUCKET}) == NOTHING
    assert told(clean_at_3(), served={BUCKET + 1}) == (DIGEST, b"", [])
    empty = clean_at_3()
    empty.chosen, empty.noted = 0, DIRTY
    assert told(empty, served={BUCKET}) == NOTHING
    assert told(empty) == (b"", DIGEST, [0])
