"""The digest of a timeline, read without releasing what a comparison holds."""

from __future__ import annotations

from timetier.cluster.nodes.replica.queries.digests import _Digest
from timetier.cluster.nodes.replica.queries.slices import in_one_slice
from timetier.cluster.nodes.replica.replica import Replica


def digest_at(replica: Replica, key: bytes, version: int) -> bytes | None:
    """Return the digest as of a version, None if the replica can't compute it."""
    found = in_one_slice(_Digest(replica.digests, replica.core.timelines.of(key).key, version).read(True))
    assert found is not None, "nothing happens within one slice"
    return found.digest
