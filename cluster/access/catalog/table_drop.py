"""Script that drops a table, some buckets at a time (see `effects.py`). *Pure*.

1. Read the table's links in these buckets.
2. Wipe each timeline that holds anything. All rows in the blocks of those links are older than that, and so are dead.
3. Delete the links, on condition that the bucket's system timeline is as it was read; else begin again. This write
   also fences a run of the sink that has scanned rows before they were wiped.

**Version numbers continue**, as after any wipe, so caches, watches and conditional writes need no rule of their own.
In the end the retention horizon is removed (`horizon_lowering.py`). If that fails, the sink lowers it later.

**A replica that lacks a wipe** has evicted rows that only the links know of. Without the links it could give a reader
the rest of the timeline as if that were all. So links are only deleted when every replica has the wipes. Otherwise they
lose their blocks, and name the versions that such a replica needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from ...base.support.backoff import Backoff
from ...base.support.public_names import public
from ...errors import InvalidRequest, OutcomeUnknown, TimeTierError, Unavailable, VersionConflict
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import OF_CLIENTS
from ...infra.scripting.view import View
from ...model.blocks.link import FENCE_KEY, Link, encode_link
from ...model.keys import MIN_TIMESTAMP, bucket_of, bucket_prefix, split_timeline, system_timeline, timeline_hash
from ...model.messages import DELETE, IS_PURGING, PUT, AskOwners, OwnersList, unpack_i64
from ...model.timelines.id_kinds import FENCE
from ..requests.reads_and_writes import WriteRequest, write
from ..requests.write_requests import OutdatedGuard, wipe_of
from .drop_links import BucketLinks, note_files, read_links, without_blocks
from .drop_record import DropRecord
from .horizon_lowering import remove_horizon
from .new_tables import similar_names
from .table_listing import written_tables
from .timeline_listing import ListedTimeline, has_timelines, is_well_formed, list_timelines

_BUCKETS_AT_ONCE = 64
_TIMELINES_A_PAGE = 1_000
_ATTEMPTS = 20  # at buckets whose links change meanwhile
_WRITE_BYTES = 4 << 20
_WRITE_ITEMS = 1_000
_MAX_WAIT_S = 30.0  # for a replica that answers, but makes no progress
_PURGE_WAIT_S = 600.0  # the same while it removes rows, of which one timeline may have millions
_SAMPLE = 8  # timelines that a replica is asked about until it is done with these
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.004, 0.5

_Mutation = tuple[int, bytes, bytes]  # kind, item key, value


@public
class DroppedTable(NamedTuple):
    """The result of `Store.drop_table`. `timelines`: how many were deleted.

    `expired_before`: None, unless the table's horizon could not be removed, as while a storage replica is down. Then
    items with an earlier timestamp are refused until a run of the sink has lowered it.
    """

    timelines: int
    expired_before: int | None


OnProgress = Callable[[int, int], None]
"""Called with the number of finished buckets and the total."""


def require_table(view: View, name: str) -> Script[None]:
    """Raise InvalidRequest unless a table is configured, or was ever written. Raises Unavailable."""
    configured = view.routing.topology.tables
    if name in configured or (yield from has_timelines(view, name.encode())):
        return
    similar = similar_names(name, {*configured, *(yield from written_tables(view))})
    hint = f"did you mean {' or '.join(map(repr, similar))}?" if similar else "`timetier tables` lists those that exist"
    raise InvalidRequest(f"there is no table {name!r}: {hint}", reason="no table")


def drop_table(view: View, name: str, progress: OnProgress, record: DropRecord | None = None) -> Script[DroppedTable]:
    """Delete all that a table holds. Raises the first error; what was deleted until then stays deleted.

    `record`: of a drop with an idempotency key. Then it raises AlreadyAnswered when another attempt has finished.
    """
    yield from require_table(view, name)
    drop = _Drop(view, name.encode(), record)
    done, total = 0, view.routing.topology.buckets
    while done < total:
        progress(done, total)
        done = yield from drop.clear(range(done, min(done + _BUCKETS_AT_ONCE, total)), progress)
    expired_before = None
    try:
        yield from remove_horizon(view, name.encode())
    except (Unavailable, OutcomeUnknown):
        expired_before = None if drop.horizon == MIN_TIMESTAMP else drop.horizon
    progress(total, total)
    return DroppedTable(drop.wiped, expired_before)


class _Buckets:
    """Some buckets on their way through the steps.

    `used`: those with timelines of the table. `unconfirmed`: those of which a replica may lack wipes. `versions`: by
    hash, one at which each owner in the links holds nothing.
    """

    def __init__(self, links: dict[int, BucketLinks]) -> None:
        self.links = links
        self.used: set[int] = set()
        self.unconfirmed: set[int] = set()
        self.versions: dict[int, int] = {}
        for link in self.all_links():
            self.versions.update(dict.fromkeys(link.owner_hashes().tolist(), 0))

    def all_links(self) -> Iterator[Link]:
        return (link for its in self.links.values() for link in its.links)

    def take(self, versions: Mapping[bytes, int]) -> None:
        """Record at which versions some timelines hold nothing."""
        for timeline, version in versions.items():
            bucket, table, owner = split_timeline(timeline)
            if self.links[bucket].links and (owner_hash := timeline_hash(table, owner)) in self.versions:
                self.versions[owner_hash] = max(version, self.versions[owner_hash])

    def mutations(self, bucket: int) -> list[_Mutation]:
        """Return what is to be written to a bucket's system timeline."""
        links = self.links[bucket].links
        if not links:
            return [(PUT, FENCE_KEY, b"")] if bucket in self.used else []
        if bucket in self.unconfirmed:
            return [(PUT, link.key, encode_link(without_blocks(link, self.versions))) for link in links]
        return [(DELETE, link.key, b"") for link in links]


class _Drop:
    """One drop. `wiped`: number of timelines. `horizon`: the greatest one that was seen."""

    def __init__(self, view: View, table: bytes, record: DropRecord | None) -> None:
        self.wiped = 0
        self.horizon = MIN_TIMESTAMP
        self._view = view
        self._table = table
        self._record = record
        self._waits = _ReplicaWaiter(view)

    def clear(self, wanted: range, progress: OnProgress) -> Script[int]:
        """Clear as many of these buckets as fit into memory, and return the next bucket."""
        end = wanted.start
        for attempt in range(_ATTEMPTS):
            if attempt:
                yield Sleep(self._view.back_off_s(attempt))
            buckets = _Buckets((yield from read_links(self._view, self._table, wanted)))
            read_end = max(buckets.links) + 1
            end = max(end, read_end)
            yield from self._wipe_all(buckets, range(wanted.start, read_end), None if attempt else progress)
            changed = yield from self._unlink(buckets)
            if attempt:
                changed += range(read_end, wanted.stop)  # their links have grown, and did not fit this time
            if not changed:
                return end
            wanted = range(min(changed), max(changed) + 1)
        raise Unavailable(f"the links of bucket {wanted.start} keep changing")

    def _wipe_all(self, buckets: _Buckets, span: range, progress: OnProgress | None) -> Script[None]:
        view, cursor = self._view, bucket_prefix(span.start)
        while cursor:
            found, cursor = yield from list_timelines(
                view, self._table, b"", cursor, _TIMELINES_A_PAGE, brief=True, end_bucket=span.stop
            )
            buckets.used.update(bucket_of(one.timeline) for one in found)
            versions = {one.timeline: one.version for one in found if buckets.links[bucket_of(one.timeline)].links}
            versions |= yield from self._wipe([one for one in found if one.may_hold_rows])
            self.horizon = max([self.horizon, *(one.horizon for one in found)])
            buckets.take(versions)
            buckets.unconfirmed |= yield from self._waits.wait(versions)
            rebalancing = view.routing.topology.rebalancing
            if rebalancing is not None and not rebalancing.done:  # another group may have a copy from before
                buckets.unconfirmed.update(span)
            if cursor and progress is not None:
                progress(bucket_of(cursor), view.routing.topology.buckets)

    def _wipe(self, found: list[ListedTimeline]) -> Script[dict[bytes, int]]:
        """Wipe timelines, and return their versions.

        No wipe is unconditional, since it may arrive long after its drop was interrupted. That of a timeline which
        somebody writes has a guard in place of the version (`fences.py`): other writes don't hold it up. Each wipe is
        a fence, and so stops those of all earlier drops.
        """
        view = self._view
        versions: dict[bytes, int] = {}
        view.remember_all([one.timeline for one in found], [one.version for one in found])
        left = [wipe_of(one.timeline, one.version) for one in found]
        if left and self._record is not None:
            yield from self._record.require_unanswered()
        while left:
            requests, left = [replace(one, request_id=FENCE.random_id(view.random)) for one in left], []
            outcomes = yield from write(view, requests, view.settings.timeout_s)
            for request, outcome in zip(requests, outcomes, strict=True):
                if isinstance(outcome, VersionConflict | OutdatedGuard):
                    left.append(replace(request, if_version=-1, guard=view.seen(request.timeline)))
                elif isinstance(outcome, TimeTierError):
                    raise outcome
                else:
                    versions[request.timeline] = outcome
            if left and self._record is not None:
                yield from self._record.announce([one.timeline for one in left])
        self.wiped += len(versions)
        return versions

    def _unlink(self, buckets: _Buckets) -> Script[list[int]]:
        """Remove the blocks from the links, or fence the buckets. Return those that changed since they were read."""
        yield from note_files(self._view, buckets.all_links())
        left = {bucket: its for bucket in buckets.links if (its := buckets.mutations(bucket))}
        versions = {system_timeline(bucket): buckets.links[bucket].version for bucket in left}
        changed: list[int] = []
        while left:
            requests = [_next_write(system_timeline(bucket), its, versions) for bucket, its in left.items()]
            outcomes = yield from write(self._view, requests, self._view.settings.timeout_s)
            for bucket, request, outcome in zip(list(left), requests, outcomes, strict=True):
                if isinstance(outcome, VersionConflict):
                    changed.append(bucket)
                    left[bucket] = []
                elif isinstance(outcome, TimeTierError):
                    raise outcome
                else:
                    versions[request.timeline] = outcome
                    del left[bucket][: len(request.keys)]
            left = {bucket: its for bucket, its in left.items() if its}
        linked = {name: version for name, version in versions.items() if buckets.links[bucket_of(name)].links}
        yield from self._waits.wait(linked)  # any one replica may be asked which tables there are
        return changed


class _ReplicaWaiter:
    """Waits until every replica has applied some writes, not only a majority.

    `absent`: storage nodes that have failed to confirm something. They are not queried again.
    """

    def __init__(self, view: View) -> None:
        self.absent: set[str] = set()
        self._view = view

    def wait(self, versions: Mapping[bytes, int]) -> Script[set[int]]:
        """Wait until all replicas have these versions of timelines, and have removed the rows that were wiped.

        Return the buckets for which some replica has not confirmed that.
        """
        view = self._view
        left: dict[str, list[bytes]] = {}
        for timeline, group in zip(versions, view.routing.storage_groups(list(versions)), strict=True):
            for node in view.routing.storage_nodes(group):
                left.setdefault(node, []).append(timeline)
        progress_s = dict.fromkeys(left, view.now())
        backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        likely_done: set[str] = set()
        while nodes := [node for node, its in left.items() if its and node not in self.absent]:
            if not likely_done.issuperset(nodes):
                yield Sleep(backoff.next_s())  # peers learn a moment later what was chosen
            asked = [
                left[node] if node in likely_done else left[node][:: -1 - len(left[node]) // _SAMPLE] for node in nodes
            ]
            answers = yield [
                OF_CLIENTS.call(view, node, AskOwners(b"", b"", b"", b"", 0, its, is_brief=True))
                for node, its in zip(nodes, asked, strict=True)
            ]
            likely_done = set()
            for node, its, answer in zip(nodes, asked, answers, strict=True):
                if not isinstance(answer, OwnersList) or not is_well_formed(answer):
                    self.absent.add(node)
                    continue
                reported = zip(answer.timelines, unpack_i64(answer.versions), answer.flags, strict=True)
                done = {
                    name for name, version, flags in reported if version >= versions[name] and not flags & IS_PURGING
                }
                left[node] = [name for name in left[node] if name not in done]
                is_purging = any(flags & IS_PURGING for flags in answer.flags)
                if done:
                    progress_s[node] = view.now()
                elif view.now() > progress_s[node] + (_PURGE_WAIT_S if is_purging else _MAX_WAIT_S):
                    self.absent.add(node)
                if len(done) == len(its):
                    likely_done.add(node)
        return {bucket_of(timeline) for its in left.values() for timeline in its}


def _next_write(timeline: bytes, mutations: list[_Mutation], versions: Mapping[bytes, int]) -> WriteRequest:
    """Return a conditional write of the first mutations, as many as fit."""
    count = size = 0
    while count < min(len(mutations), _WRITE_ITEMS) and size < _WRITE_BYTES:
        size += len(mutations[count][2])
        count += 1
    kinds, keys, values = zip(*mutations[:count], strict=True)
    return WriteRequest(timeline, bytes(kinds), list(keys), list(values), versions[timeline])
