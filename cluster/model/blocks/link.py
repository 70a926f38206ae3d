"""Cold links: the records in a bucket's system timeline by which sunk items are found.

A link covers one window of one table in one bucket. It is an item of the bucket's system timeline with key
(window start, table name); a later generation replaces it by having the same key. The link has all the information that
the storage tier needs to know which rows may be evicted, and that a reader needs to read the block.

More items of a system timeline are at `RECORDS_AT`, before all windows: `horizon/TABLE` (int64, items with an
older timestamp have expired) and `fence` (written to make pending conditional writes of a stale run fail).
Lowering a horizon adds `hold/TABLE` for a while, and `former/TABLE`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence, Set
from operator import attrgetter
from typing import NamedTuple

import msgspec

from ...base.support.lazy_numpy import np, npt
from ...errors import ProtocolError
from ..keys import MIN_TIMESTAMP, item_key, timeline_hash
from ..placement.cold_rebalancing import BY_THE_MAP
from ..timelines.deleted_spans import DeletedSpans

FORMAT = 1
RECORDS_AT = MIN_TIMESTAMP
FENCE_KEY = item_key(RECORDS_AT, b"fence")
HORIZON_PREFIX = b"horizon/"
HOLD_PREFIX = b"hold/"
MAX_LINK_BYTES = 8 << 20  # encoded: 17 bytes for each owner, 33 if it is carried
MAX_COUNT = 255  # in `Link.counts`, where it stands for any greater number too
_OBJECT_BYTES = 500  # in memory, of a link or a block without columns


_first_owner, _last_owner = attrgetter("first_owner"), attrgetter("last_owner")


def horizon_key(table: bytes) -> bytes:
    """Return the item key of a table's horizon in a system timeline."""
    return item_key(RECORDS_AT, HORIZON_PREFIX + table)


def hold_key(table: bytes) -> bytes:
    """Return the item key of a table's hold: a horizon by which no row may be removed, as it is being lowered."""
    return item_key(RECORDS_AT, HOLD_PREFIX + table)


def former_horizon_key(table: bytes) -> bytes:
    """Return the item key of the highest horizon that was lowered since the table was last dropped."""
    return item_key(RECORDS_AT, b"former/" + table)


def encode_horizon(horizon: int) -> bytes:
    """Encode the value of a horizon, a hold or a former horizon."""
    return horizon.to_bytes(8, "little", signed=True)


def decode_horizon(value: bytes) -> int:
    return int.from_bytes(value, "little", signed=True)


class Block(msgspec.Struct, array_like=True, frozen=True):
    """One Arrow record batch in a cold file: rows sorted by (owner, timestamp, id).

    `offset`, `length`: the encapsulated IPC message (metadata and body) in the file; `crc`: its CRC32C.
    `low`, `high`: every row has low <= item key < high. `first_owner`, `last_owner`: inclusive range of owners.
    `file_block_bytes`: of all blocks of the file, so that links alone show whether it has a dead one; 0 if unknown.
    `written`: the least and the greatest write time of its rows; None if unknown, as in links of earlier versions.
    """

    file: str
    offset: int
    length: int
    crc: int
    rows: int
    low: bytes
    high: bytes
    first_owner: bytes
    last_owner: bytes
    file_block_bytes: int = 0
    written: tuple[int, int] | None = None

    def may_have(self, low: bytes, high: bytes, written: tuple[int, int] | None) -> bool:
        """Return whether a row may have low <= item key < high, and a write time within `written` (None: any)."""
        return self.low < high and low < self.high and may_overlap(self.written, written)


def may_overlap(one: tuple[int, int] | None, other: tuple[int, int] | None) -> bool:
    """Return whether two spans of time, each with both ends, may have an instant in common. None: any span."""
    return one is None or other is None or max(one[0], other[0]) <= min(one[1], other[1])


class Carried(msgspec.Struct, array_like=True, frozen=True):
    """Owners whose rows came from an earlier generation, with the cut-offs and versions of the run that read them.

    Columns as in `Link`. An owner may be in several of them, and also in the link itself: each one is
    a separate rule for eviction.
    """

    event_before: int
    written_before: int
    owners: bytes
    versions: bytes


class EvictionRule(NamedTuple):
    """A rule for evicting rows of one owner within the link's window (see `evict_up_to`)."""

    version: int
    event_before: int
    written_before: int

    def covers(self, version: int, written: int) -> bool:
        """Return whether the blocks replace a row that lies before `event_before`."""
        return version <= self.version and written < self.written_before


class Link(msgspec.Struct, array_like=True, frozen=True):
    """All blocks of one (bucket, table, window), and exactly which rows they replace.

    The blocks have, for the owner with `owners[i]`, the newest version (not above `versions[i]`) of each item in
    [window_start, window_end) whose timestamp is < `event_before` and that was written < `written_before`, and
    all rows of the previous generation that were not replaced since. Those rows, and the versions that they
    supersede, may be evicted once this link is chosen, according to `rules_of` and `evict_up_to`. A replica does so for
    an owner only after it has itself applied that timeline up to `needed_version`; before that it may not know
    which version of an item is the newest.

    `blocks`: in the order of their rows. They may be in several files, but those of one owner are in one.
    `owners`: sorted uint64 hashes (`keys.timeline_hash`) of all owners in the blocks. `versions`: int64,
    parallel: the chosen version of that timeline at which this run read it, 0 if it did not (then the owner is
    in `carried`). `written_before`: microseconds since 1970. `cold_group`: the one with the blocks; links of earlier
    versions don't name it. `later`: owners' hashes, each with the version at which a part of its rows was read, where
    that is above its rules: a large timeline may be written between two parts.

    `emptied`: a bit for each of `owners` (the lowest of each byte first), set if all its rows were deleted, so that it
    is only listed for its rules; b"" if none is set, None in links of earlier versions, which don't record it.
    `counts`: a byte for each of `owners`, the number of its rows; 0 if unknown, b"" if all are.
    `clean_to`: owners' hashes, each with a version up to which no entry hides a row that the blocks have of it.
    """

    format: int
    bucket: int
    table: bytes
    window_start: int
    window_end: int
    generation: int
    event_before: int
    written_before: int
    owners: bytes
    versions: bytes
    rows: int
    raw_bytes: int  # keys, ids and values before encoding
    run: str
    blocks: list[Block]
    carried: list[Carried] = []
    cold_group: int = BY_THE_MAP
    later: list[tuple[int, int]] = []
    emptied: bytes | None = None
    counts: bytes = b""
    clean_to: list[tuple[int, int]] = []

    @property
    def key(self) -> bytes:
        """Item key of this link in the system timeline."""
        return item_key(self.window_start, self.table)

    @property
    def nbytes(self) -> int:
        """Approximate size in memory, which is more than that of its encoding."""
        columns = 2 * (len(self.owners) + sum(len(part.owners) for part in self.carried))
        return columns + len(self.counts) + _OBJECT_BYTES * (1 + len(self.blocks) + len(self.carried))

    def without_owners(self) -> Link:
        """Return the link without its owners, which take nearly all of its memory: enough to locate its blocks."""
        return msgspec.structs.replace(
            self, owners=b"", versions=b"", carried=[], later=[], emptied=b"", counts=b"", clean_to=[]
        )

    def without_emptied(self) -> Link:
        """Return the link without the owners that are only listed for their rules."""
        gone = set(self.owner_hashes()[self._emptied_bits() > 0].tolist())
        clean_to = [one for one in self.clean_to if one[0] not in gone]
        return msgspec.structs.replace(self.excluding(gone), emptied=self.emptied and b"", clean_to=clean_to)

    def excluding(self, hashes: Set[int]) -> Link:
        """Return the link without the rules and counts of some owners."""
        gone, replace = np.array(sorted(hashes), np.uint64), msgspec.structs.replace

        def kept(part: Link | Carried) -> dict[str, bytes]:
            owners = np.frombuffer(part.owners, "<u8")
            stays = ~np.isin(owners, gone)
            return {"owners": owners[stays].tobytes(), "versions": np.frombuffer(part.versions, "<i8")[stays].tobytes()}

        stays = ~np.isin(self.owner_hashes(), gone)
        return replace(
            self,
            **kept(self),
            carried=[rest for part in self.carried if (rest := replace(part, **kept(part))).owners],
            later=[one for one in self.later if one[0] not in hashes],
            emptied=self.emptied and np.packbits(self._emptied_bits()[stays], bitorder="little").tobytes(),
            counts=self.counts and np.frombuffer(self.counts, np.uint8)[stays].tobytes(),
        )

    def _emptied_bits(self) -> npt.NDArray[np.uint8]:
        size = len(self.owners) // 8
        return np.unpackbits(np.frombuffer(self.emptied or bytes(size), np.uint8), count=size, bitorder="little")

    def with_file_sizes(self, block_bytes: Mapping[str, int]) -> Link:
        """Return the link with `file_block_bytes` in its blocks that lie in these files."""
        replace = msgspec.structs.replace
        blocks = [replace(b, file_block_bytes=block_bytes.get(b.file, b.file_block_bytes)) for b in self.blocks]
        return replace(self, blocks=blocks)

    def owner_hashes(self) -> npt.NDArray[np.uint64]:
        """Return the sorted hashes of the owners in the blocks: uint64[n]."""
        return np.frombuffer(self.owners, dtype="<u8")

    def estimated_counts(self) -> npt.NDArray[np.uint8]:
        """Return `estimated_count` of each of `owners`, but 0 for those without rows: uint8[n]."""
        size = len(self.owners) // 8
        counts = np.frombuffer(self.counts or bytes(size), np.uint8).copy()
        counts[counts == 0] = self._mean_count()
        if self.emptied:
            counts[np.unpackbits(np.frombuffer(self.emptied, np.uint8), count=size, bitorder="little") > 0] = 0
        return counts

    def estimated_count(self, owner_hash: int) -> int:
        """Return the number of rows of an owner that has any: 1 to `MAX_COUNT`, the mean of all if it is unknown."""
        return (self.counts and self.counts[_index_of(self.owners, owner_hash)]) or self._mean_count()

    def _mean_count(self) -> int:
        return min(MAX_COUNT, max(1, 8 * self.rows // max(8, len(self.owners))))

    def lists(self, owner_hash: int) -> bool:
        """Return whether this hash is among `owners`."""
        return _index_of(self.owners, owner_hash) >= 0

    def version_of(self, owner_hash: int) -> int:
        """Return the version at which this run read the owner with this hash.

        0 if it only carried its rows over, -1 if the blocks have no rows of it.
        """
        return _version_of(self.owners, self.versions, owner_hash)

    def rules_of(self, owner_hash: int) -> list[EvictionRule]:
        """Return the rules by which rows of this owner may be evicted; none if they must stay."""
        own = Carried(self.event_before, self.written_before, self.owners, self.versions)
        rules = []
        for part in (own, *self.carried):
            version = _version_of(part.owners, part.versions, owner_hash)
            if version > 0:
                rules.append(EvictionRule(version, part.event_before, part.written_before))
        return rules

    def needed_version(self, owner_hash: int) -> int:
        """Return the version of an owner's timeline that a replica must have to evict or to answer by this link.

        The blocks lack what was replaced or deleted up to that version.
        """
        needed = max(0, _version_of(self.owners, self.versions, owner_hash))
        for part in self.carried:
            needed = max(needed, _version_of(part.owners, part.versions, owner_hash))
        if self.later:
            needed = max([needed, *[version for owner, version in self.later if owner == owner_hash]])
        return needed

    def holds_wiped(self, owner_hash: int, wiped: int) -> bool:
        """Return whether the blocks may have rows of an owner whose timeline was wiped up to version `wiped`.

        They have none if the owner was read at a later version, by this run or by the one whose rows were carried over:
        merging drops wiped rows. Version 0: the timeline was not wiped.
        """
        if not wiped or self.version_of(owner_hash) < 0:
            return False
        return max([rule.version for rule in self.rules_of(owner_hash)], default=0) <= wiped

    def holds_deleted(self, owner_hash: int, wiped: int, deleted_spans: DeletedSpans) -> bool:
        """Like `holds_wiped`, but for deleted spans of the timeline too."""
        if self.holds_wiped(owner_hash, wiped):
            return True
        for one in deleted_spans:
            first, last = one.instants
            if first < self.window_end and self.window_start <= last and self.holds_wiped(owner_hash, one.version):
                return True
        return False

    def hold_wiped(self, owner_hashes: npt.NDArray[np.uint64], wiped: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return `holds_wiped` of many owners: bool[n]."""
        own = _versions_of(self.owners, self.versions, owner_hashes)
        read = [_versions_of(part.owners, part.versions, owner_hashes) for part in self.carried]
        held: npt.NDArray[np.bool_] = (own >= 0) & (np.maximum.reduce([own, *read]) <= wiped) & (wiped > 0)
        return held

    def blocks_of(self, owner: bytes) -> list[Block]:
        """Return the blocks that may have items of `owner`."""
        at = _index_of(self.owners, timeline_hash(self.table, owner))
        if at < 0 or (self.emptied and self.emptied[at // 8] >> at % 8 & 1):
            return []
        first = bisect_left(self.blocks, owner, key=_last_owner)
        return self.blocks[first : bisect_right(self.blocks, owner, first, key=_first_owner)]


def _index_of(owners: bytes, owner_hash: int) -> int:
    # Without NumPy, which takes ten times as long: a cold read looks its owner up in all links of a table.
    hashes = memoryview(owners).cast("Q")
    at = bisect_left(hashes, owner_hash)
    return at if at < len(hashes) and hashes[at] == owner_hash else -1


def _version_of(owners: bytes, versions: bytes, owner_hash: int) -> int:
    at = _index_of(owners, owner_hash)
    return memoryview(versions).cast("q")[at] if at >= 0 else -1


def _versions_of(owners: bytes, versions: bytes, owner_hashes: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
    """Return `_version_of` of many owners: int64[n]."""
    hashes = np.frombuffer(owners, dtype="<u8")
    if not len(hashes):
        return np.full(len(owner_hashes), -1, dtype=np.int64)
    at = np.minimum(np.searchsorted(hashes, owner_hashes), len(hashes) - 1)
    return np.where(hashes[at] == owner_hashes, np.frombuffer(versions, dtype="<i8")[at], -1)


def evict_up_to(rules: Sequence[EvictionRule], timestamp: int, rows: Sequence[tuple[int, int]]) -> int:
    """Return the greatest version up to which the rows of one item may be evicted, 0 for none.

    `rules`: of the item's owner, from a link whose window includes `timestamp`. `rows`: (version, written) of the
    item's rows, tombstones included, newest first. These rows must be evicted together, in one write: an older row
    that outlives a tombstone would become visible again.
    """
    found = 0
    for rule in rules:
        newest = next((row for row in rows if row[0] <= rule.version), None)
        if newest is not None and timestamp < rule.event_before and rule.covers(*newest):
            found = max(found, newest[0])
    return found


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Link)


def encode_link(link: Link) -> bytes:
    """Encode a link as the value of its item."""
    return _encoder.encode(link)


def decode_link(value: bytes) -> Link:
    """Decode a link from an item's value. Raises ProtocolError if it is invalid or of a later format."""
    try:
        link = _decoder.decode(value)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"malformed cold link: {error}") from None
    if link.format > FORMAT:
        raise ProtocolError(f"the cold link has format {link.format}; this version reads up to {FORMAT}")
    return link
