"""A stored cursor passes no owner that still waits."""

from unittest.mock import Mock

from timetier.cluster.client.consumers.behind import OwnersBehind, _Page
from timetier.cluster.client.consumers.membership import Assignment, Membership
from timetier.cluster.client.group_calls import Lease, Progress


def test_the_cursor_passes_an_owner_only_with_its_note():
    behind, page = OwnersBehind(Mock(), Lease("g", is_ready=True, cursor="after")), _Page("before")
    behind._pages.append(page)
    behind._add(b"ann", 5, page)
    assert behind.checkpoint() == ([], "before")
    behind._park(behind._queued.pop(b"ann"))  # as when its work is handed out
    assert behind.checkpoint() == ([Progress(b"ann", wanted=5)], "after")


def test_a_worker_that_takes_partitions_goes_back_to_their_cursor():
    own = Assignment(0b01, "9", "worker")
    Membership("g", "now", 0, [own, Assignment(0b10, "3")])._resize(own, 2, lambda cursors: min(map(str, cursors)))
    assert (own.partitions, own.cursor) == (0b11, "3")
