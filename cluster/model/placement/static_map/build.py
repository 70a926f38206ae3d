"""Generator of the static map. `python -m timetier.cluster.model.placement.static_map.build` rewrites the shipped file.

**Construction.** Step n converts a map of n-1 groups, whose shares differ by at most one bucket, to one of n groups
with the same property, by moving buckets only to the added group. With q, r = divmod(B, n), r groups need q+1
buckets and n-r groups q. The added group gets q; of the old ones the r largest keep q+1, the others q.

**This is always possible**, which means that no old group has to keep more than it has. The old shares are p and
p+1 with p = floor(B / (n-1)) >= q, so each group that keeps q has enough. If p > q, every group has q+1, and r <= n-1
groups can keep it. If p = q, then s = B - (n-1)q groups have q+1, and r = B - nq = s - q <= s of them keep it.

**It moves as few buckets as possible**: the added group ends with floor(B / n) buckets and no others move. From n to m
groups the buckets that move are those of the m-n added groups in the end: (m-n)/m of all, up to rounding.

A hash of step and bucket (splitmix64's finalizer, see https://prng.di.unimi.it/splitmix64.c) determines which buckets
a group gives up, so that neighbours do not move together, and no bucket systematically moves more often than
others. The arithmetic uses only integers and no library's random generator: the result is
the same on every machine, permanently. That is required, because clusters with other numbers of buckets build theirs.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from .map import MAX_BUCKETS, MAX_GROUPS, SHIPPED_BUCKETS, SHIPPED_FILE, StaticMap, check_buckets, max_groups

SEED = 0x71EE7135
_BUCKET_BITS = MAX_BUCKETS.bit_length() - 1
_GROUP_BITS = MAX_GROUPS.bit_length()
_MAX_LOW = (1 << 64 - _GROUP_BITS - _BUCKET_BITS) - 1  # the greatest result of `_low_hash`
_PART = 8_192  # buckets that are hashed at a time: their arrays stay in the processor's cache
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


def build(buckets: int) -> StaticMap:
    """Build the static map for a power of two of buckets. Raises InvalidRequest."""
    owners = np.zeros(check_buckets(buckets), dtype=np.uint64)
    moved = [np.arange(buckets, dtype=np.uint32)]
    for groups in range(2, max_groups(buckets) + 1):
        given = _given_up(owners, groups)
        owners[given] = groups - 1
        moved.append(given)
    return StaticMap(np.concatenate(moved))


def _given_up(owners: npt.NDArray[np.uint64], groups: int) -> npt.NDArray[np.uint32]:
    """Return the buckets that move to the last of `groups` groups, given the previous owners: sorted uint32[B/n]."""
    buckets = len(owners)
    shares = np.bincount(owners.view(np.int64), minlength=groups - 1)
    least, larger = divmod(buckets, groups)
    by_share = np.lexsort((_hash(np.arange(groups - 1), groups, MAX_BUCKETS), -shares))
    keep = np.full(groups - 1, least)
    keep[by_share[:larger]] += 1
    give = shares - keep
    if give.min() < 0 or give.sum() != least:
        raise AssertionError(f"step {groups} of {buckets} buckets is not feasible: the map before it is uneven")
    # Each group gives up its first buckets in the order (group, hash, bucket). Nearly always those with low hashes
    # suffice, and sorting only them takes a fraction of the time.
    most = int(give.max())
    share = (most + 6 * most**0.5 + 12) / int(shares.min())
    for limit in (int(_MAX_LOW * min(share, 1.0)), _MAX_LOW):
        few = _with_low_hash(buckets, groups, limit)
        present = np.bincount(owners[few].view(np.int64), minlength=groups - 1)
        if (present >= give).all():
            break
    order = owners[few] << np.uint64(64 - _GROUP_BITS)
    order |= _low_hash(few, groups) << np.uint64(_BUCKET_BITS)
    order |= few.astype(np.uint64)
    order.sort()
    rank = np.arange(len(few)) - np.repeat(np.cumsum(present) - present, present)
    chosen = order[rank < np.repeat(give, present)] & np.uint64(MAX_BUCKETS - 1)
    chosen.sort()
    return chosen.astype(np.uint32)


def _with_low_hash(buckets: int, step: int, limit: int) -> npt.NDArray[np.int64]:
    """Return the buckets whose hash for this step is at most `limit`, in ascending order."""
    found = []
    for start in range(0, buckets, _PART):
        part = np.arange(start, min(start + _PART, buckets))
        found.append(part[_low_hash(part, step) <= np.uint64(limit)])
    return np.concatenate(found)


def _low_hash(numbers: npt.NDArray[np.int64], step: int) -> npt.NDArray[np.uint64]:
    """Return as many bits of the buckets' hashes as fit between group and bucket in one integer."""
    return _hash(numbers, step, 0) >> np.uint64(_GROUP_BITS + _BUCKET_BITS)


def _hash(numbers: npt.NDArray[np.integer], step: int, offset: int) -> npt.NDArray[np.uint64]:
    """Return 64-bit hashes of numbers, different for each step and offset: uint64[n]."""
    x = numbers.astype(np.uint64)
    x += np.uint64((SEED << 32) + step * 2 * MAX_BUCKETS + offset)
    x *= _GOLDEN
    x ^= x >> np.uint64(30)
    x *= np.uint64(0xBF58476D1CE4E5B9)
    x ^= x >> np.uint64(27)
    x *= np.uint64(0x94D049BB133111EB)
    x ^= x >> np.uint64(31)
    return x


def main() -> None:
    """Rewrite the shipped file and print its figures."""
    static_map = build(SHIPPED_BUCKETS)
    SHIPPED_FILE.write_bytes(static_map.to_bytes())
    print(f"{SHIPPED_FILE}: {static_map.measure()}")


if __name__ == "__main__":
    main()
