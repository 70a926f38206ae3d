"""Collects the cold links of a table, and the data that hides rows of their blocks, strongly consistently.

*Pure* (a script of `effects.py`). It asks a majority of the replicas of each storage group
(`replica/queries/overlays.py` has the details). A response is a set of facts that stay true, so the facts of several
replicas can be merged. The result is strongly consistent for these reasons:

- Any majority includes a replica that has accepted a write acknowledged before the request. That replica reports the
  write, has it in a block of its links, or has it *open*: accepted, and not known to be chosen. All asked replicas then
  settle the open entries, and are asked again; one success is enough. Entries opened later had not been acknowledged.
- Replicas evict rows covered by a link, so if two replicas have different versions of a bucket's links, the older one
  may have all rows, but refer to blocks that were replaced. The later links count, and the replica that lags behind is
  updated to them and asked again: so its facts belong to the windows that count.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from ...base.support.backoff import pause_before_s
from ...errors import ProtocolError, Unavailable
from ...infra.scripting.bucket_ownership import by_group, served_versions
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import OF_CLIENTS, Query, Timeouts, ask_each, ask_majority, outcome_of, settle
from ...infra.scripting.view import View
from ...model.blocks.link import Link, decode_link
from ...model.keys import bucket_of, split_timeline, system_timeline
from ...model.messages import (
    AskOverlay,
    BucketOverlay,
    Overlay,
    RowFilter,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ...model.timelines.deleted_spans import DeletedSpans, joined


@dataclass(frozen=True, slots=True)
class OverlaySettings:
    """Settings for requests to the storage tier.

    `buckets`: per request. `answer_bytes`: approximate size of a response. `call_timeout_s`: for one response;
    `settle_timeout_s`: to settle open entries. `attempts`: how often a replica is asked again for buckets with
    open entries, or with links that it lacks. `back_off_s`: pause before that, doubling. `fragment_bytes`: encoded
    blocks that a reader reads at a time from disks; `range_bytes`: from an object store, gaps included.
    `wanted`: see `AskOverlay`.
    """

    buckets: int = 64
    answer_bytes: int = 4 << 20
    call_timeout_s: float = 10.0
    settle_timeout_s: float = 1.0
    attempts: int = 5
    back_off_s: float = 0.02
    fragment_bytes: int = 4 << 20
    range_bytes: int = 8 << 20
    wanted: RowFilter | None = None


@dataclass(slots=True)
class HiddenRows:
    """Links of one table in one bucket at `system_version`, and the data that hides rows of their blocks.

    `items`: by (owner, item key), rows of a lower version are hidden. `wiped`: by owner, rows up to this version are
    deleted; `deleted_spans`: by owner, so are these spans. `horizon`: rows with a lower timestamp have expired.
    `opens`: open entries by timeline. `busy`, `quiet`: see `BucketOverlay`; None unless all replicas named it.
    """

    bucket: int
    system_version: int
    horizon: int
    links: list[Link]
    items: dict[tuple[bytes, bytes], int] = field(default_factory=dict)
    wiped: dict[bytes, int] = field(default_factory=dict)
    deleted_spans: dict[bytes, DeletedSpans] = field(default_factory=dict)
    opens: dict[bytes, int] = field(default_factory=dict)
    busy: dict[bytes, int | None] = field(default_factory=dict)
    quiet: int = 0

    def take(self, part: BucketOverlay) -> None:
        """Add a part that continues this one. Raises ProtocolError."""
        counts, wiped = unpack_u32(part.counts), unpack_i64(part.wiped)
        versions, entries = unpack_i64(part.versions), unpack_i64(part.open_entries)
        same = len(part.timelines) == len(counts) == len(wiped) and sum(counts) == len(part.keys) == len(versions)
        same = same and all(0 <= one.index < len(counts) for one in part.erased)
        if not same or len(part.opens) != len(entries):
            raise ProtocolError("the columns of an Overlay differ in length")
        self.horizon = max(self.horizon, part.horizon)
        rows = zip(part.keys, versions, strict=True)
        for timeline, count, version in zip(part.timelines, counts, wiped, strict=True):
            owner = split_timeline(timeline)[2]
            if version:
                self.wiped[owner] = version
            for _ in range(count):
                key, row_version = next(rows)
                self.items[owner, key] = row_version
        for one in part.erased:
            self.deleted_spans[split_timeline(part.timelines[one.index])[2]] = one.deleted_spans
        self.opens.update(zip(part.opens, entries, strict=True))
        self.busy.update(part.busy)
        self.quiet += part.quiet

    def join(self, other: HiddenRows) -> None:
        """Merge the facts of another replica. The links of the later version are kept."""
        if other.system_version > self.system_version:
            self.system_version, self.links = other.system_version, other.links
        self.horizon = max(self.horizon, other.horizon)
        for place, version in other.items.items():
            self.items[place] = max(version, self.items.get(place, 0))
        for owner, version in other.wiped.items():
            self.wiped[owner] = max(version, self.wiped.get(owner, 0))
        for owner, deleted_spans in other.deleted_spans.items():
            self.deleted_spans[owner] = joined(deleted_spans, self.deleted_spans.get(owner, ()))
        self.quiet = max(self.quiet, other.quiet)
        for timeline in self.busy.keys() | other.busy.keys():
            ours, theirs = self.busy.get(timeline), other.busy.get(timeline)
            self.busy[timeline] = None if ours is None or theirs is None else max(ours, theirs)


class _ReplicaQuery:
    """One replica, and its facts so far about the buckets of one request. `left`: buckets still to be requested."""

    def __init__(self, node: str, table: bytes, buckets: Sequence[int]) -> None:
        self.node = node
        self.incarnations: Sequence[int] = ()  # of its first response: a later one may be from the next process
        self.failure = ""  # why it is not asked again
        self.left = list(buckets)
        self.found: dict[int, HiddenRows] = {}
        # By bucket: version of its links, and the entries that were open here when it was first asked at that version.
        self.first_opens: dict[int, tuple[int, dict[bytes, int]]] = {}
        self.settled: dict[bytes, int] = {}  # entries that it had settled before the last request
        self.attempts = 0
        self._table = table
        self._cursor = b""

    def read(self, view: View, settings: OverlaySettings) -> Script[_ReplicaQuery]:
        """Request the buckets that are left. Raises Unavailable."""
        timeouts = Timeouts(settings.call_timeout_s, OF_CLIENTS.quiet_s)
        while self.left and not self.failure:
            message = AskOverlay(self._table, pack_u32(self.left), self._cursor, settings.answer_bytes, settings.wanted)
            try:
                self.take((yield from Query(message, Overlay, timeouts)(view, self.node)))
            except (Unavailable, ProtocolError) as error:
                self.failure = error.message
        if self.failure:
            raise Unavailable(self.failure)
        return self

    def take(self, answer: Overlay) -> None:
        """Process a response. Raises ProtocolError."""
        if not answer.parts or [part.bucket for part in answer.parts] != self.left[: len(answer.parts)]:
            raise ProtocolError(f"{self.node} returned other buckets than requested")
        self.incarnations = self.incarnations or answer.incarnations
        for part in answer.parts:
            known = self.found.get(part.bucket) if self._cursor else None
            continues, self._cursor = bool(self._cursor), b""
            if known is None:
                known = HiddenRows(part.bucket, part.system_version, part.horizon, [])
                self.found[part.bucket] = known
            if continues and known.system_version != part.system_version:
                del self.found[part.bucket]  # a link was chosen meanwhile: restart the bucket
                return
            known.links += map(decode_link, part.links)
            known.take(part)
            self.left.pop(0)
        if answer.next_cursor:
            last = answer.parts[-1].bucket
            self._cursor = answer.next_cursor
            self.left.insert(0, last)

    def unsettled(self, versions: dict[int, int], asked: Sequence[_ReplicaQuery]) -> dict[bytes, int]:
        """Return the entries that have to be settled before the facts count, by timeline.

        `versions`: the latest version of each bucket's links that any replica has reported. This replica itself has to
        reach that version; for entries open here it is enough that one of `asked` settles them. Entries opened since
        the first request don't matter: those acknowledged by then were known, or open, at one of the replicas asked.
        """
        wanted: dict[bytes, int] = {}
        for bucket, facts in self.found.items():
            if bucket not in self.first_opens or self.first_opens[bucket][0] != facts.system_version:
                self.first_opens[bucket] = facts.system_version, facts.opens  # other links may have other windows
            first_opens = self.first_opens[bucket][1]
            for timeline, entry in facts.opens.items():
                first = first_opens.get(timeline, 0)
                if entry <= first and all(one.settled.get(timeline, 0) < first for one in asked):
                    wanted[timeline] = entry
            if facts.system_version < versions[bucket]:
                wanted[system_timeline(bucket)] = versions[bucket]
        return wanted

    def take_settled(self, wanted: dict[bytes, int], versions: dict[bytes, int] | Unavailable) -> None:
        """Record the entries that it has settled, and schedule the buckets of these timelines to be requested again."""
        again = {bucket_of(timeline) for timeline in wanted}
        for bucket in again:
            self.found.pop(bucket, None)
        self.left, self._cursor = sorted(again), b""
        self.attempts += 1
        if not isinstance(versions, Unavailable):
            self.settled.update({t: wanted[t] for t, version in versions.items() if version >= wanted[t] - 1})


def parts_of(view: View, settings: OverlaySettings) -> list[list[int]]:
    """Split all buckets into parts that take one request each, unless buckets move between storage groups."""
    routing = view.routing
    owned = [routing.buckets_of_storage_group(group).tolist() for group in range(routing.topology.storage_groups)]
    size = settings.buckets
    return [buckets[start : start + size] for buckets in owned for start in range(0, len(buckets), size)]


def read_overlays(
    view: View, table: bytes, buckets: Sequence[int], settings: OverlaySettings
) -> Script[list[HiddenRows]]:
    """Like `read_group_overlays`, for buckets of any groups, even while they move between them. The order is arbitrary.

    Raises Unavailable.
    """
    began = view.routing.topology.rebalancing
    failures = 0

    def read(group: int, systems: list[bytes]) -> Script[dict[bytes, HiddenRows]]:
        nonlocal failures
        nodes = view.routing.storage_nodes(group)
        facts = yield from outcome_of(read_group_overlays(view, table, group, list(map(bucket_of, systems)), settings))
        rebalancing = view.routing.topology.rebalancing
        served: Collection[bytes] = set(systems)
        if isinstance(facts, Unavailable) or rebalancing != began or not (rebalancing is None or rebalancing.done):
            # A replica may have begun to delete a bucket that it no longer serves while it was asked.
            served = yield from served_versions(view, nodes, systems, settings.call_timeout_s)
        if not isinstance(facts, Unavailable):
            return {system: one for system, one in zip(systems, facts, strict=True) if system in served}
        failures += len(served) == len(systems)  # unless they have just arrived, this has another reason
        if failures > 1:
            raise facts
        return {}

    return list((yield from by_group(view, list(map(system_timeline, buckets)), read)).values())


def read_group_overlays(
    view: View, table: bytes, group: int, buckets: Sequence[int], settings: OverlaySettings
) -> Script[list[HiddenRows]]:
    """Return the facts about some buckets of one storage group, in their order, at an instant after the call.

    Raises Unavailable.
    """
    nodes = view.routing.storage_nodes(group)
    replicas = {node: _ReplicaQuery(node, table, buckets) for node in nodes}
    while True:
        answers = yield from ask_majority(view, nodes, lambda view, node: replicas[node].read(view, settings))
        nodes, asked = [*answers, *(node for node in nodes if node not in answers)], list(answers.values())
        versions = {b: max(one.found[b].system_version for one in asked) for b in buckets}
        lacking = [(one, wanted) for one in asked if (wanted := one.unsettled(versions, asked))]
        if not lacking:
            return [_joined([one.found[bucket] for one in asked]) for bucket in buckets]
        for one, _ in lacking:
            if one.attempts >= settings.attempts:
                one.failure = f"{one.node} could not settle open entries"
        if not any(one.failure for one in asked):
            yield from _settle(view, asked, [wanted for _, wanted in lacking], settings)


def _settle(
    view: View, asked: Sequence[_ReplicaQuery], lacking: Sequence[dict[bytes, int]], settings: OverlaySettings
) -> Script[None]:
    """Have all asked replicas settle entries; each will be asked again about their buckets."""
    attempt = max(one.attempts for one in asked)
    if attempt:
        yield Sleep(pause_before_s(attempt, settings.back_off_s))
    wanted: dict[bytes, int] = {}
    for entries in lacking:
        for timeline, entry in entries.items():
            wanted[timeline] = max(entry, wanted.get(timeline, 0))
    ask = settle(wanted, settings.settle_timeout_s, Timeouts(settings.settle_timeout_s + 0.1))
    outcomes = yield from ask_each(view, [one.node for one in asked], ask)
    for one in asked:
        one.take_settled(wanted, outcomes[one.node])


def _joined(facts: Sequence[HiddenRows]) -> HiddenRows:
    first = facts[0]
    for other in facts[1:]:
        first.join(other)
    return first
