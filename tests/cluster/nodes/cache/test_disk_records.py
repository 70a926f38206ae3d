"""The index of the disk cache is only a hint."""

from array import array

from timetier.cluster.base.support.counters import Counters
from timetier.cluster.nodes.cache.disk.disk_cache import DiskCache, DiskSettings
from timetier.cluster.nodes.cache.disk.records import encode_page
from timetier.cluster.nodes.cache.disk.segment_files import SegmentFiles
from timetier.cluster.nodes.cache.pages.page import CachedPage


def test_a_record_is_taken_only_for_its_own_timeline(tmp_path):
    disk = DiskCache(DiskSettings(SegmentFiles(tmp_path, 0), 1 << 20, 1e9, 60.0), Counters(), lambda: 0.0, seed=1)
    record = encode_page(b"ann", CachedPage(3, b"", b"", 0, [], b"", array("q", [0])), seed=1)
    loaded: dict[bytes, CachedPage] = {}
    for timeline in (b"ann", b"bob"):
        disk._take(loaded, timeline, memoryview(record))
    assert list(loaded) == [b"ann"]
