"""Whether a replica's numbers of a table's items are exact, and which timelines have any (*pure*).

Links record how many rows their blocks have, but not which. That is the number of their items only if nothing hides any
of them: no deleted span, no horizon, and no row of the storage tier that replaces or deletes one, or is yet to be
evicted.
"""

from __future__ import annotations

import msgspec

from ....errors import InvalidRequest
from ....model.blocks.link import Block, Link
from ....model.blocks.visible import visible_blocks
from ....model.keys import bucket_of, split_item_key, split_timeline, system_timeline, timeline_hash, timestamp_floor
from ....model.messages import Ages, AskAges, pack_i64, unpack_i64
from ....model.timelines.ages import add_to, spread
from ..state.core import Core
from ..state.link_index import LinkIndex, TableLinks
from ..state.timeline import Timeline
from .bulk_reads import State, announce, as_timeline, states_of
from .slices import Slices

_TIMELINES_PER_SLICE = 256
_STATES_AT_ONCE = 32
_LINKS_PER_SLICE = 500  # look-ups of an owner


class ComingStates:
    """The states of some timelines, for work that takes them in this order. `forget` them at the end of each slice."""

    def __init__(self, core: Core, keys: list[bytes]) -> None:
        self._core = core
        self._keys = keys
        self._places = {key: at for at, key in enumerate(keys)}
        self._read: dict[bytes, State] = {}
        self.forget = self._read.clear

    def of(self, key: bytes) -> State:
        if key not in self._read:
            keys = [key] if (at := self._places.get(key)) is None else self._keys[at : at + _STATES_AT_ONCE]
            self._read.update(zip(keys, states_of(self._core, keys), strict=True))
        return self._read[key]


class ExactCounts:
    """The part of an answer to `AskAges` that concerns the timelines that the request names."""

    def __init__(self, core: Core, links: LinkIndex, message: AskAges, states: ComingStates) -> None:
        """Raises InvalidRequest."""
        if not 8 * len(message.timelines) == len(message.versions) == len(message.horizons):
            raise InvalidRequest("malformed AskAges: its columns differ in length")
        self.states = states
        self._core = core
        self._links = links
        self._message = message
        self._edges = unpack_i64(message.edges)
        self._by_bucket: dict[int, list[bytes]] = {}
        for key in message.timelines:
            self._by_bucket.setdefault(bucket_of(key), []).append(key)
        self._is_behind = self._is_vague = False
        self._with_items: set[bytes] = set()
        self._gone = [0] * (len(self._edges) + 1)
        self._link_versions: list[int] = []
        self._sunk: dict[bytes, tuple[bytes, bytes]] = {}  # the span of a timeline's blocks

    def is_current(self) -> Slices[bool]:
        """Return whether this replica has applied all that the request asks for."""
        message = self._message
        floors = zip(message.timelines, unpack_i64(message.versions), unpack_i64(message.horizons), strict=True)
        for number, (key, version, horizon) in enumerate(floors):
            if number % _TIMELINES_PER_SLICE == 0:
                yield
                yield from announce(self._core, message.timelines[number : number + _TIMELINES_PER_SLICE])
            bucket = bucket_of(key)
            if bucket in self._core.owned:
                self._is_behind = (
                    self.states.of(key).chosen < version
                    or self._links.summary(bucket, message.table).horizon < horizon
                    or self._core.summaries.in_doubt(bucket, message.table)
                )
            if self._is_behind:
                return False
        return True

    def begin_bucket(self, bucket: int, links: TableLinks, *, is_first_part: bool) -> Slices[None]:
        """Examine the blocks of a bucket, before its rows are scanned."""
        self._link_versions.append(self._link_version(bucket))
        floor = timestamp_floor(links.horizon)
        gone = {block for link in links.links for block in link.blocks if block.high <= floor}
        self._is_vague |= any(
            link.emptied is None or any(block.low < floor for block in link.blocks) for link in links.links
        )
        looked_up = 0
        for key in self._by_bucket.get(bucket, []) if links.links else []:
            timeline = as_timeline(key, self.states.of(key))
            for link in links.links:
                gone.update(self._look_up(timeline, link))
            looked_up += len(links.links)
            if looked_up >= _LINKS_PER_SLICE:
                looked_up = 0
                yield
        for block in gone if is_first_part else ():
            low, high = split_item_key(block.low)[0], split_item_key(block.high)[0] + 1
            add_to(self._gone, spread(block.rows, low, high, self._edges))

    def _look_up(self, timeline: Timeline, link: Link) -> list[Block]:
        """Note what a link has of a timeline. Return the blocks that have nothing but deleted rows of it."""
        _, table, owner = split_timeline(timeline.key)
        blocks = link.blocks_of(owner)
        if not blocks:
            return []
        self._with_items.add(timeline.key)
        low, high = self._sunk.get(timeline.key, (blocks[0].low, b""))
        self._sunk[timeline.key] = (
            min(low, *[block.low for block in blocks]),
            max(high, *[block.high for block in blocks]),
        )
        owner_hash = timeline_hash(table, owner)
        if timeline.wiped and link.generation > 1:
            # `wiped` may stand for tombstones that the sink's replica still had, and that did not sink with the rest.
            self._is_vague |= any(
                rule.version <= timeline.wiped or rule.written_before <= timeline.written
                for rule in link.rules_of(owner_hash)
            )
        if not link.holds_deleted(owner_hash, timeline.wiped, timeline.deleted_spans):
            return []
        self._is_vague = True
        left = set(visible_blocks(link, owner, b"", b"", wiped=timeline.wiped, deleted_spans=timeline.deleted_spans))
        return [block for block in blocks if block.first_owner == block.last_owner and block not in left]

    def see(self, timeline: bytes, key: bytes, *, is_visible: bool) -> None:
        """Note an item of the storage tier, or a tombstone."""
        if is_visible:
            self._with_items.add(timeline)
        low, high = self._sunk.get(timeline, (b"", b""))
        if low <= key < high:
            self._is_vague = True

    def end_bucket(self, bucket: int) -> None:
        """Note that the scan has left a bucket: rows may have been evicted meanwhile for links that it did not see."""
        self._is_vague |= self._link_version(bucket) != self._link_versions[-1]

    def _link_version(self, bucket: int) -> int:
        return self._core.timelines.of(system_timeline(bucket)).chosen

    def added_to(self, ages: Ages) -> Ages:
        """Return an answer with what was found."""
        return msgspec.structs.replace(
            ages,
            is_behind=self._is_behind,
            with_items=sorted(self._with_items),
            gone_items=pack_i64(self._gone),
            is_vague=self._is_vague,
            link_versions=self._link_versions,
        )
