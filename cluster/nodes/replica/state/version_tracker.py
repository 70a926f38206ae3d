"""Answers version requests without accessing timelines: the version cache, updated after each step (*pure*).

The core lists each timeline whose state has changed (`changed`), and `flush` updates the cache for all of them at once.
It runs before anything is handed to the engine, before anything is sent, and before the cache is read. So

* an entry is dirty before the write that accepts something after its version is handed to the engine;
* it is clean again when that is chosen here and everything that was written of the timeline has been fsync'd.

A clean entry is a vote: "I have applied exactly this version, durably, and accepted nothing after it" (see `votes.py`).
It stays true in later boots, since nothing is accepted without that entry being marked first. So a boot that finds
entry e accepted on its disk, and a clean entry e in the cache, knows that e was chosen: the previous boot had learnt
it, and lost only the record of it. Without that a replica's answers would go back from e to e-1.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from ....base.status.storage import VersionCacheStatus
from ....errors import InvalidRequest
from ....model.keys import timeline_digest
from .loops import changes
from .recent_entries import RecentEntries
from .timeline import NOT_NOTED, Timeline
from .version_cache import DIGEST_BYTES, DIRTY, HEADER_BYTES, ROW_BYTES, CacheOwner, VersionCache

SMALLEST_BYTES = HEADER_BYTES + 64 * ROW_BYTES


class VersionTracker:
    """The version cache of one boot of a replica. `asked`, `known`: timelines looked up in it, and found in it."""

    def __init__(self, cache: VersionCache | None) -> None:
        """`cache`: None for a small one in memory."""
        self.cache = cache or VersionCache(bytearray(SMALLEST_BYTES), CacheOwner(b"", 0, None, 0))
        self.changed: list[Timeline] = []
        self.served: Set[int] | None = None  # while buckets move: those whose timelines may be recorded as clean
        self.asked = self.known = 0
        self.recent = RecentEntries()
        self._waiting: list[Timeline] = []  # chosen, but not completely durable
        self._durable = 0

    def digest(self, timeline: bytes) -> bytes:
        """Return the digest of a timeline key."""
        return timeline_digest(timeline, self.cache.seed)

    # ---- updating

    def flush(self) -> None:
        """Update the cache for all timelines that have changed."""
        if not self.changed:
            return
        dirty, clean, versions = changes(self.changed, self._durable, self._waiting, self.served)
        self.changed.clear()
        if dirty:
            self.cache.mark_dirty(dirty)
        if clean:
            self.cache.note(clean, versions)

    def forget(self, timelines: Iterable[bytes]) -> None:
        """Drop the versions of timelines, given by key, that this replica no longer serves."""
        self.recent.clear()
        self.flush()
        digests = b"".join([self.digest(key) for key in timelines])
        if digests:
            self.cache.mark_dirty(digests)

    def serve(self, buckets: Set[int] | None) -> None:
        """Record only timelines of these buckets as clean from here on; None: of all, because no bucket moves."""
        if self.served is None and buckets is not None:
            self.flush()
            self.cache.forget_empty()
        self.served = buckets
        self.recent.clear()

    def missed(self, timeline: Timeline) -> None:
        """Record a timeline again: it was requested by key, so the cache may have evicted its entry."""
        timeline.noted = NOT_NOTED
        self.changed.append(timeline)

    def durable(self, batch: int) -> None:
        """Record that all engine batches up to `batch` are on disk."""
        self._durable = max(self._durable, batch)
        self.changed += self._waiting
        self._waiting.clear()

    def proves(self, timeline: Timeline) -> bool:
        """Return whether an earlier boot knew that the open entry of a timeline, as it was just loaded, is chosen."""
        return self.cache.look_up(timeline.digest)[0] == timeline.chosen + 1

    def clean_versions(self, digests: list[bytes]) -> list[int]:
        """Return the version after which nothing is accepted on the disk, of each timeline; `DIRTY` if unknown."""
        self.flush()
        return self.cache.look_up(b"".join(digests))

    # ---- answering

    def others(self, digests: bytes, versions: bytes) -> list[int]:
        """Return the indices of the timelines that the cache does not confirm at these versions (int64 column).

        Raises InvalidRequest when the columns are inconsistent.
        """
        if len(digests) * 8 != len(versions) * DIGEST_BYTES or len(versions) % 8:
            raise InvalidRequest(
                f"the columns differ in length: {len(digests)} bytes of digests, {len(versions)} bytes of versions"
            )
        if self.changed:
            self.flush()
        others = self.cache.differing(digests, versions)
        count = len(versions) // 8
        self.asked += count
        self.known += count - len(others)
        return others

    def look_up(self, timelines: Iterable[bytes]) -> list[int]:
        """Return the versions of timelines by key, `DIRTY` where the cache has none."""
        self.flush()
        found = self.cache.look_up(b"".join([self.digest(key) for key in timelines]))
        self.asked += len(found)
        self.known += len(found) - found.count(DIRTY)
        return found

    def knows(self, timeline: bytes) -> bool:
        """Return whether `look_up` is likely to find a timeline. Changes nothing, and is no vote."""
        return self.cache.peek(self.digest(timeline)) != DIRTY

    def status(self, where: str) -> VersionCacheStatus:
        """Return statistics for display. `warm`: entries that were there when this boot began."""
        cache = self.cache
        return {
            "entries": cache.entries,
            "capacity": cache.capacity,
            "warm": cache.warm,
            "asked": self.asked,
            "hit_rate": round(self.known / self.asked, 4) if self.asked else None,
            "where": where,
        }
