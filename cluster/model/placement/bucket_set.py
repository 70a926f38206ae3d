"""Sets of buckets as bitmaps (*pure*): an operation on all buckets of a cluster takes microseconds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from typing import TypeAlias

from ...base.support.lazy_numpy import np, npt

Mask: TypeAlias = "npt.NDArray[np.bool_]"


class BucketSet(Set[int]):
    """An immutable set of buckets. Operators accept any collection of buckets on the other side, too.

    Looking up one bucket takes longer than in a `frozenset`.
    """

    def __init__(self, mask: Mask) -> None:
        """`mask`: for each bucket of the cluster, whether it is in the set."""
        self.mask = mask

    @classmethod
    def of(cls, buckets: Iterable[int], count: int) -> BucketSet:
        """Return a set of buckets of a cluster with `count` buckets."""
        mask = np.zeros(count, dtype=np.bool_)
        mask[buckets if isinstance(buckets, np.ndarray) else np.fromiter(buckets, dtype=np.int64)] = True
        return cls(mask)

    def __contains__(self, bucket: object) -> bool:
        return isinstance(bucket, int) and 0 <= bucket < len(self.mask) and self.mask.item(bucket)

    def __iter__(self) -> Iterator[int]:
        buckets: list[int] = np.flatnonzero(self.mask).tolist()
        return iter(buckets)

    def __len__(self) -> int:
        return int(np.count_nonzero(self.mask))

    def __bool__(self) -> bool:
        return bool(self.mask.any())

    def __le__(self, other: Set[int]) -> bool:
        return not (self.mask & ~self._mask_of(other)).any()

    def _mask_of(self, other: Iterable[int]) -> Mask:
        return other.mask if isinstance(other, BucketSet) else BucketSet.of(other, len(self.mask)).mask

    def __and__(self, other: Iterable[int]) -> BucketSet:
        return BucketSet(self.mask & self._mask_of(other))

    def __or__(self, other: Iterable[int]) -> BucketSet:  # type: ignore[override]
        return BucketSet(self.mask | self._mask_of(other))

    def __sub__(self, other: Iterable[int]) -> BucketSet:
        return BucketSet(self.mask & ~self._mask_of(other))

    def __rsub__(self, other: Iterable[int]) -> BucketSet:
        return BucketSet(self._mask_of(other) & ~self.mask)

    __rand__ = __and__
    __ror__ = __or__
