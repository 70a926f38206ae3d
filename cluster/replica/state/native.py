"""The innermost loops in C, where `pip install` found a compiler; `TIMETIER_NATIVE=0` chooses Python.

The files `_native*.c` repeat what Python code of this package does: that code is their specification and their
fallback. docs/internals/safety-rules.md lists the pairs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...messages import NO_BALLOT, unpack_i64
from ...placement.bucket_set import BucketSet
from ...support.native_code import is_wanted, load_native_module
from . import loops as loops_in_python
from .timeline import Timeline
from .version_cache import HEADER_BYTES, CacheOwner, VersionCache, require_digests

_module = load_native_module(__package__)
IN_USE = _module is not None and is_wanted()
if TYPE_CHECKING:  # calls are checked against the specification
    from . import loops as loops
else:
    loops = _module.Loops(Timeline, NO_BALLOT) if IN_USE else loops_in_python


def open_cache(memory: memoryview | bytearray, owner: CacheOwner) -> VersionCache:
    """Return a version cache in this memory."""
    return NativeVersionCache(memory, owner) if IN_USE else VersionCache(memory, owner)


def fast_bucket_set(buckets: BucketSet) -> BucketSet:
    """Return the same set, as one in which looking up a bucket is quick."""
    return NativeBucketSet(buckets.mask) if IN_USE else buckets


_Buckets: Any = type("Buckets", (), {}) if _module is None else _module.Buckets


class NativeBucketSet(_Buckets, BucketSet):  # type: ignore[misc]
    """A set of buckets in which looking up one is quicker than in a `frozenset`."""


class NativeVersionCache(VersionCache):
    """A version cache whose loops over entries are in C."""

    def __init__(self, memory: memoryview | bytearray, owner: CacheOwner) -> None:
        assert _module is not None, "the module could not be built"
        super().__init__(memory, owner)
        self._native = _module.Versions(memory, HEADER_BYTES, self.rows)

    def look_up(self, digests: bytes) -> list[int]:
        require_digests(digests)
        return unpack_i64(self._native.look_up(digests))

    def differing(self, digests: bytes, versions: bytes) -> list[int]:
        found: list[int] = self._native.differing(digests, versions)
        return found

    def note(self, digests: bytes, versions: bytes) -> None:
        self.entries += self._native.note(digests, versions)

    def mark_dirty(self, digests: bytes) -> None:
        self._native.mark_dirty(digests)
