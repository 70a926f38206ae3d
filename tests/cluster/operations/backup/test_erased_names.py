"""What a backup leaves out of erased owners: timelines in several installments, and their entries in links."""

from __future__ import annotations

from array import array

from msgspec.structs import replace
from timetier.cluster.model.blocks.link import FORMAT, Carried, Link
from timetier.cluster.model.keys import parts_timeline, timeline_key
from timetier.cluster.model.messages import TimelineState
from timetier.cluster.model.timelines.erasures import record_id
from timetier.cluster.operations.backup.take.erased_names import NameFilter

ERASED = {b"t": {record_id("t", b"erin"): 7}}
TIMELINE = timeline_key(b"t", b"erin", 64)


def installment(*, more: bool, rows: int = 0, timeline: bytes = TIMELINE) -> TimelineState:
    return TimelineState(timeline, 7, 6, [], 0, more, [b"key"] * rows, [b"row"] * rows, receipts=b"" if rows else b"r")


def kept(*states: TimelineState) -> list[object]:
    names = NameFilter(ERASED)
    return [one for state in states for one in names.take(state)]


def test_a_timeline_is_left_out_whole_or_kept_whole() -> None:
    receipts, parts = installment(more=True), installment(more=False, rows=1, timeline=parts_timeline(TIMELINE))
    assert kept(receipts, installment(more=False), parts) == []
    # its version was given twice
    with_a_row = [receipts, installment(more=True, rows=1), installment(more=False), parts]
    assert kept(*with_a_row) == with_a_row


def test_a_link_loses_all_entries_of_owners_without_rows_and_no_others() -> None:
    def column(*numbers: int) -> bytes:
        return array("q", numbers).tobytes()

    link = Link(FORMAT, 0, b"t", 0, 10, 1, 10, 10, column(1, 2, 3), column(0, 0, 30), 0, 0, "run", [])
    carried = [Carried(5, 5, column(1, 2), column(10, 20)), Carried(4, 4, column(2), column(19))]
    full = replace(link, carried=carried, later=[(2, 21), (3, 31)], emptied=b"\x02", counts=b"\x04\x00\x06")
    left = replace(full, clean_to=[(1, 9), (2, 9)]).without_emptied()
    assert [left.needed_version(owner) for owner in (1, 2, 3)] == [10, 0, 31]
    assert (left.lists(2), left.counts, left.emptied, left.clean_to) == (False, b"\x04\x06", b"", [(1, 9)])
    assert left.carried == [Carried(5, 5, column(1), column(10))]
