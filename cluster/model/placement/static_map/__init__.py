"""The static map from buckets to groups: the one shipped with the package, or one built for another size.

Read `map.py` first, for its meaning and format; `build.py` constructs it.
"""

from __future__ import annotations

from functools import lru_cache

from ....errors import Corrupt
from .map import SHIPPED_BUCKETS, SHIPPED_FILE, StaticMap, check_buckets

__all__ = ["load_map"]


def load_map(buckets: int) -> StaticMap:
    """Return the map for this number of buckets: the shipped one, or one built by the same construction.

    Building takes a millisecond for 1,024 buckets and a second for 65,536; the last few maps are cached. Raises
    InvalidRequest if `buckets` is not a power of two or too large, Corrupt if the shipped file is missing or damaged.
    """
    return _load(check_buckets(buckets))


@lru_cache(maxsize=4)
def _load(buckets: int) -> StaticMap:
    if buckets == SHIPPED_BUCKETS:
        try:
            encoded = SHIPPED_FILE.read_bytes()
        except OSError as error:
            raise Corrupt(f"the static map of this package can't be read ({error}): install timetier again") from error
        return StaticMap.from_bytes(encoded, str(SHIPPED_FILE))
    from .build import build  # imported here, since it also runs as a script

    return build(buckets)
