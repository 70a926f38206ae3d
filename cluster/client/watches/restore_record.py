"""The record of a restore, which tells whether a watch or an HTTP cache can rely on a plain version (`watch_marks.py`).

A plain version may come from the lost cluster or from the restored one, so it is not trusted while the record exists.
The record is an item of an internal timeline, which backups leave out.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from weakref import WeakSet

from ...errors import Unavailable
from ...keys import item_key, timeline_key
from ...messages import DELETE, PUT
from ..store_interface import TableStore
from ..transport.reads_and_writes import WriteRequest
from ..watch_marks import WatchMark

_KEY = item_key(0, b"restored")

_trusting: WeakSet[TableStore] = WeakSet()


def restore_record_timeline(buckets: int) -> bytes:
    """Return the key of the timeline that holds the record, in a cluster with `buckets` buckets."""
    return timeline_key(b"_timetier", b"restore", buckets)


def distrust_versions_request(buckets: int, restore: str) -> WriteRequest:
    """Return the write after which plain versions are not trusted. `restore`: its name."""
    return WriteRequest(restore_record_timeline(buckets), bytes((PUT,)), [_KEY], [restore.encode()])


def trust_versions_request(buckets: int) -> WriteRequest:
    """Return the write after which plain versions are trusted again."""
    return WriteRequest(restore_record_timeline(buckets), bytes((DELETE,)), [_KEY], [b""])


async def marked_by_this_cluster(store: TableStore, marks: Mapping[bytes, WatchMark]) -> set[bytes]:
    """Return the timelines whose marks come from the store's cluster. The timelines must have reached these versions.

    So a plain version above 0 proves that the cluster has data. No restore can start then, and the result of the check
    can be kept. While the record can't be read they are not trusted, so that nothing depends on its storage group.
    """
    topology = store.view.routing.topology
    if store not in _trusting and any(mark.version and not mark.cluster for mark in marks.values()):
        with suppress(Unavailable):
            found = await store.read_item(restore_record_timeline(topology.buckets), _KEY)
            if found.items[0] is None:
                _trusting.add(store)
    own = {topology.cluster_id, ""} if store in _trusting else {topology.cluster_id}
    return {timeline for timeline, mark in marks.items() if any(map(mark.is_of, own))}
