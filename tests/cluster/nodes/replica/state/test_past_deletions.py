"""A summary of deletions claims too much at worst, and stays small."""

from hypothesis import given
from hypothesis import strategies as st
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, timestamp_floor
from timetier.cluster.model.messages import DELETE, ERASE, PUT, WIPE
from timetier.cluster.model.messages.deletion_summary import MOST_SPANS, DeletedTimes, DeletionSummary, all_times
from timetier.cluster.model.timelines.appends import append_id
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan, span_key
from timetier.cluster.nodes.replica.state.rows import TimelineMeta, is_plain_meta

TIMES = st.integers(-200, 200) | st.sampled_from([MIN_TIMESTAMP, MAX_TIMESTAMP])
MUTATIONS = st.tuples(st.sampled_from([PUT, *[DELETE] * 30, ERASE, ERASE, WIPE]), TIMES, TIMES)


def key_of(kind, one, other):
    if kind == ERASE:
        return span_key(timestamp_floor(min(one, other)), item_key(max(one, other), b"id"))
    return b"" if kind == WIPE else item_key(one)


@given(st.lists(st.lists(st.lists(MUTATIONS, min_size=1, max_size=30) | st.none(), max_size=6), max_size=6))
def test_every_deletion_is_covered_at_its_version_or_later(rounds):
    encoded, version, deleted = b"", 0, []
    for entries in rounds:
        summary, known = DeletionSummary.decode(encoded), []
        for mutations in entries:
            version += 1
            if mutations is not None:
                known.append((version, bytes(one[0] for one in mutations), [key_of(*one) for one in mutations]))
            for kind, one, other in mutations or [(WIPE, 0, 0)]:
                times = {PUT: [], DELETE: [one], ERASE: [one, other], WIPE: [MIN_TIMESTAMP, 0, MAX_TIMESTAMP]}[kind]
                deleted += [(version, time) for time in times]
        summary.add(known)
        summary.skip_to(version)
        encoded = summary.encode()
    summary = DeletionSummary.decode(encoded)
    assert len(summary.spans) <= MOST_SPANS
    for _ in range(2):
        for at, time in deleted:
            in_spans = [span.version for span in summary.spans if span.first <= time <= span.last]
            assert at <= max(summary.cleared, summary.unknown, *in_spans)
        summary.condense(())


def test_a_condensed_summary_finds_its_ranges_in_the_deleted_spans_or_claims_all_times():
    deleted, summary = DeletedSpan(item_key(5, b"id"), timestamp_floor(9), 1), DeletionSummary(1)
    summary.add([(2, bytes((ERASE,)), [span_key(*deleted[:2])])])
    spans = set(summary.spans)
    assert spans == {DeletedTimes(2, 5), DeletedTimes(2, 6, 2, is_whole=True)}
    for wiped, left, expected in [(0, (deleted,), spans), (1, (), {all_times(2)})]:
        summary.condense((deleted,))
        assert not summary.spans
        summary.expand(wiped, left)
        assert set(summary.spans) == expected


def test_a_meta_row_keeps_the_summary_in_each_of_its_forms():
    summary = DeletionSummary(5, cleared=3).encode()
    for log_low in (1, 6):
        for spans in ((), (DeletedSpan(b"", item_key(1), 2),)):
            for checked in (0, 5):
                meta = TimelineMeta(5, 5, log_low, checked=checked, deleted_spans=spans, deletions=summary)
                meta.ballot, meta.origin = (0, (1, 1, 1)), (1, 1, 1)
                found = TimelineMeta.decode(row := meta.encode())
                assert (found.deletions, found.deleted_spans, found.checked) == (summary, spans, checked)
                assert is_plain_meta(row) == (log_low == 1 and not spans)


IDS = st.sampled_from([b"", b"a", b"\xff", *map(append_id, range(1, 6))])
KEYS = st.builds(item_key, st.integers(0, 4) | st.sampled_from([MIN_TIMESTAMP, MAX_TIMESTAMP]), IDS)


@given(st.lists(st.lists(st.lists(KEYS, min_size=1, max_size=3, unique=True), max_size=3), max_size=4))
def test_a_batch_that_has_lost_an_item_is_in_doubt(rounds):
    summary, version, batch_of, lost = DeletionSummary(), 0, dict[bytes, int](), 0
    for entries in rounds:
        summary.add([(version + at, bytes((PUT,)) * len(keys), keys) for at, keys in enumerate(entries, 1)])
        summary = DeletionSummary.decode(summary.encode())
        for keys in entries:
            version, lost = version + 1, max(lost, *(batch_of.get(key, 0) for key in keys))
            batch_of |= dict.fromkeys(keys, version if len(keys) > 1 else 0)
        assert summary.only_adds_after(version) and not summary.only_adds_after(lost - 1)


def test_an_expiry_takes_its_times_out_of_the_spans():
    summary, deleting = DeletionSummary(), bytes((DELETE,))
    summary.add([(1, deleting, [item_key(1)]), (2, bytes((ERASE,)), [span_key(b"", timestamp_floor(7))])])
    expiry = 4, None, [span_key(b"", timestamp_floor(5))]
    summary.add([(3, deleting * 2, [item_key(2), item_key(8)]), expiry, (5, deleting, [item_key(3)])])
    assert set(summary.spans) == {DeletedTimes(2, 5, 1, is_whole=True), DeletedTimes(3, 8), DeletedTimes(5, 3)}
