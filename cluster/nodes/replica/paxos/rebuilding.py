"""Rebuilding: how a timeline with too few good copies goes on, once an operator has approved the loss (*pure*).

One replica that has lost it makes a new state of the remains of all (`remains.py`). Each item gets its newest row among

* those of the whole copy, if there is one. It may lag, but up to its version it has all that counts;
* those above that version which any damaged replica has left. An entry that is only accepted may have been
  acknowledged, so it counts, unless another value is known to be chosen, or is accepted at a higher ballot. It gets
  its receipt too, or a retry with its idempotency key would be applied a second time.

A row that a link covers is left out, as eviction would have it: the block has that version of the item or a later one.

The state has a version far above all that can exist, so none is given twice, and the others copy it like any state that
is ahead. It would replace whatever they chose meanwhile. So each damaged peer first records a *fence*, and abstains
until it gets a state of at least that version (`relearning.py`). That leaves no majority for an entry below.

No item is changed before the last step, which is one write. Whatever ends the work earlier, it can be done again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping

from ....errors import Unavailable
from ....model.blocks.link import evict_up_to
from ....model.keys import bucket_of, owner_in, split_item_key, system_timeline, table_in, timeline_hash
from ....model.messages import PUT, AskRemainingRows, BootId, ItemCounts, RemainingRows, Remains
from ....model.timelines.deleted_spans import DeletedSpans, is_deleted, joined
from ....model.timelines.id_kinds import LAST_STAMP
from ..state.accepted_losses import LEAST_FENCE, AcceptedLosses
from ..state.core import Core
from ..state.link_index import LinkIndex, OwnerLinks
from ..state.replica_state import MAX_ENTRY
from ..state.rows import VERSION_BYTES, TimelineMeta, kind_of, version_of, written_of
from ..state.timeline import IncomingState, Timeline
from .catch_up import CatchUp
from .incoming import add_rows
from .receipt_copies import put_receipts
from .remains import has_items_of_applications

JUMP = 1 << 32  # more entries than a replica can lag by


def version_above(known: int, now_us: int) -> int:
    """Return a version above all that a timeline can have had, of which `known` is the greatest with a trace.

    The time counts for an earlier jump that has left none: no timeline takes a write in each microsecond.
    """
    return max(LEAST_FENCE, now_us, known + JUMP)


class Rebuild:
    """The work on one timeline: `take` the answers to `requests` until there are none, `install`, and `close`.

    `counts`: of the items so far.
    """

    def __init__(
        self,
        core: Core,
        catch_up: CatchUp,
        links: LinkIndex,
        key: bytes,
        remains: Mapping[int, Remains],
        fence: int,
    ) -> None:
        """`remains`: of all replicas, in answer to `fence`; with 0 the items are only counted. Raises Unavailable."""
        assert len(remains) == core.replicas and not remains[core.replica].is_whole, "An accepted timeline jumps"
        whole = [one.version for one in remains.values() if one.is_whole]
        if len(whole) >= core.majority:
            raise Unavailable("enough replicas are whole again")
        self.counts = ItemCounts()
        self._core = core
        self._catch_up = catch_up
        self._links = links
        self._key = key
        self._remains = remains
        self._fence = fence
        self._whole_to = max(whole, default=0)
        self._known = max(one.version for one in remains.values())
        self._up_to = {replica: one.version if one.knows_log else MAX_ENTRY for replica, one in remains.items()}
        self._written = {entry: written_us for one in remains.values() for entry, written_us in one.written}
        self._timeline = Timeline(key, TimelineMeta(), core.versions.digest(b"lost" + key))  # see `to_relearn`
        self._state = IncomingState(fence, forgotten=LAST_STAMP)  # nobody can tell whether a retry was applied
        for one in remains.values():
            self._add_deletions(one.wiped, one.deleted_spans)
        self._open_receipts: dict[int, tuple[int, bytes, bytes]] = {}  # by entry, as `put_receipts` takes them
        self._add_open_entries()
        self._missing = sorted({name for one in remains.values() for name in one.missing if self._would_count(name)})
        self._cursor: bytes | None = b""  # None after the last item
        self._receipts_after = dict.fromkeys(core.peers if fence else (), 0)  # of the peers that have more

    def _add_deletions(self, wiped: int, deleted_spans: DeletedSpans) -> None:
        state = self._state
        state.wiped = max(state.wiped, wiped)
        spans = joined(state.deleted_spans, deleted_spans)
        state.deleted_spans = tuple(span for span in spans if span.version > state.wiped)

    def _add_open_entries(self) -> None:
        """Let those count that are the chosen value by another's log, or else are accepted at the highest ballot."""
        remains = self._remains
        chosen = {entry: ids for one in remains.values() for entry, ids in one.request_ids}
        open_entries = [
            (replica, one.version + 1, one.open_entry) for replica, one in remains.items() if one.open_entry is not None
        ]
        for replica, entry, value in sorted(open_entries, key=lambda found: found[2].ballot, reverse=True):
            if value.request_ids == chosen.setdefault(entry, value.request_ids):
                self._up_to[replica] = entry
                if value.receipt and entry > self._whole_to:
                    self._open_receipts[entry] = entry, value.receipt, value.popped
                if entry > self._known:  # else a replica that has applied it knows what it deletes
                    self._add_deletions(value.wiped, value.deleted_spans)

    def _would_count(self, name: bytes) -> bool:
        """Return whether a row that a damaged replica lacks would be part of the state."""
        return version_of(name) > self._whole_to and not self._is_hidden(name)

    def _is_hidden(self, name: bytes) -> bool:
        return is_deleted(self._state.wiped, self._state.deleted_spans, name[:-VERSION_BYTES], version_of(name))

    # ---- collecting

    def requests(self, boot_ids: Mapping[int, BootId]) -> dict[int, AskRemainingRows]:
        """Return what to ask next, by replica; nothing at the end."""
        if self._cursor is None and not self._receipts_after:
            return {}
        requests = {}
        for replica, one in self._remains.items():
            above = 0 if one.is_whole else self._whole_to
            up_to = 0 if self._cursor is None else self._up_to[replica]
            receipts_after = self._receipts_after.get(replica)
            cursor = self._cursor or b""
            requests[replica] = AskRemainingRows(boot_ids[replica], self._key, above, up_to, cursor, receipts_after)
        return requests

    def has_links_of(self, answers: Mapping[int, RemainingRows], now: float) -> bool:
        """Return whether this replica has the links by which the others have evicted rows. If not, fetch them."""
        system = self._core.timelines.of(system_timeline(bucket_of(self._key)))
        ahead = [replica for replica, answer in answers.items() if answer.needs_system > system.chosen]
        if ahead:
            self._catch_up.acceptor.fetch(system, ahead[0], now)
        return not ahead

    def take(self, answers: Mapping[int, RemainingRows]) -> None:
        """Add the answers of all replicas, once `has_links_of` them. Raises Unavailable."""
        if any(answer.version != self._remains[replica].version for replica, answer in answers.items()):
            raise Unavailable("a replica has learned of another entry")
        for replica, answer in answers.items():
            if (receipts := answer.receipts) is not None:
                put_receipts(self._core, self._key, receipts.rows)
                if receipts.more:
                    self._receipts_after[replica], _, _ = receipts.rows[-1]
                else:
                    del self._receipts_after[replica]
        if self._cursor is not None and not self._exclude_values_not_chosen(answers):
            self._cursor = min((answer.next for answer in answers.values() if answer.next), default=None)
            self._add_items(self._newest_rows(answers))

    def _exclude_values_not_chosen(self, answers: Mapping[int, RemainingRows]) -> bool:
        """Return whether a replica without its log has rows of a value that was not chosen. It is asked again then."""
        before = dict(self._up_to)
        for replica, answer in answers.items():
            if not self._remains[replica].knows_log:
                for name, row in zip(answer.row_keys, answer.rows, strict=True):
                    if self._written.get(version_of(name), written_of(row)) != written_of(row):
                        self._up_to[replica] = min(self._up_to[replica], version_of(name) - 1)
        return self._up_to != before

    def _newest_rows(self, answers: Mapping[int, RemainingRows]) -> dict[bytes, tuple[bytes, bytes]]:
        """Return name and content of the newest row of each item below the cursor. The others come again."""
        rows = sorted(
            # Without its log a replica may have a row of a value that was not chosen, so the others' rows come last.
            (name, self._remains[replica].knows_log, row)
            for replica, answer in answers.items()
            for name, row in zip(answer.row_keys, answer.rows, strict=True)
            if self._cursor is None or name < self._cursor
        )
        return {name[:-VERSION_BYTES]: (name, row) for name, _, row in rows}

    def _add_items(self, newest: Mapping[bytes, tuple[bytes, bytes]]) -> None:
        links = self._links.of_owner(self._key)
        versions = (version_of(name) for name, _ in newest.values())
        self._known = max(self._known, links.needed_version(self._key), *versions)
        rows = [
            (name, row)
            for name, row in newest.values()
            if not (self._is_hidden(name) or self._has_sunk(name, written_of(row), links))
        ]
        self._count(rows, newest, links)
        if self._fence:
            add_rows(self._key, self._state, rows)
            if self._cursor is not None or self._state.area:
                self._catch_up.incoming.stage(self._timeline, self._state)

    def _has_sunk(self, name: bytes, written_us: int, links: OwnerLinks) -> bool:
        """Return whether a link covers a row. Kept, it would hide the later one of a block, and then replace it."""
        timestamp = _timestamp_of(name)
        owner_hash = timeline_hash(table_in(self._key), owner_in(self._key))
        rules = [rule for link in links.overlapping(timestamp, timestamp) for rule in link.rules_of(owner_hash)]
        return evict_up_to(rules, timestamp, [(version_of(name), written_us)]) > 0

    def _count(
        self, rows: list[tuple[bytes, bytes]], newest: Mapping[bytes, tuple[bytes, bytes]], links: OwnerLinks
    ) -> None:
        """Count the items that stay, and those below the cursor whose last known value no replica has."""
        if not has_items_of_applications(self._key):
            return
        self.counts.staying += sum(kind_of(row) == PUT and _timestamp_of(name) >= links.horizon for name, row in rows)
        end = len(self._missing) if self._cursor is None else bisect_left(self._missing, self._cursor)
        going = set()
        for name in self._missing[:end]:
            item = name[:-VERSION_BYTES]
            found_name, _ = newest.get(item, (b"", b""))
            if found_name < name and _timestamp_of(name) >= links.horizon and not self._has_sunk(name, 0, links):
                going.add(item)
        del self._missing[:end]
        self.counts.going += len(going)
        if self._cursor is None and not self.counts.staying and not links.needed_version(self._key):
            self.counts.emptied = 1

    # ---- the end

    def install(self, accepted: AcceptedLosses) -> None:
        """Replace this replica's rows and log by the new state, and record that the loss is accepted."""
        assert self._fence and self._cursor is None and not self._receipts_after, "An accepted timeline jumps"
        version = self._state.version = max(self._fence, self._known + JUMP)
        accepted.fence(self._key, version)  # first, so that no crash leaves the state without it
        put_receipts(self._core, self._key, list(self._open_receipts.values()))
        self._catch_up.install_first(self._timeline, self._state)
        assert self._timeline.floor == self._timeline.chosen == version, "An accepted timeline jumps"

    def close(self) -> None:
        """Have the rows deleted that were collected, unless they are installed."""
        self._core.staging.drop(self._state.area)


def _timestamp_of(name: bytes) -> int:
    timestamp, _ = split_item_key(name[:-VERSION_BYTES])
    return timestamp
