"""Reads excerpts of many timelines for a feed: one message to each replica, which merges its share (*pure*).

**Nothing here is revalidated.** An excerpt is a page that is complete at some chosen version, like one from the disk
cache. Most have no items: such a *head* only says below which key its timeline begins. The caller has newest excerpts
revalidated, and takes a further one only if it has the version and the horizon of a revalidated page. Whatever goes
wrong makes a miss.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from ....base.support.counters import Counters
from ....base.support.majority import majority_of
from ....infra.scripting.effects import Call, CallFailed, Script
from ....infra.scripting.health.suspicion import Suspicion
from ....model.keys import bucket_of, timeline_digest
from ....model.messages import AskExcerpts, AskVersions, Excerpts, Message, unpack_i64, unpack_u32
from ..pages.heads import head_of
from ..pages.labels import MAX_REPLICAS, pack_label
from ..pages.page import CachedPage, TimelineRows
from .read_timeouts import ReadTimeouts
from .round_planner import RoundPlanner

_TIMESTAMP_BYTES = 8

Place = tuple[bytes, bytes]
"""A timeline, and the key below which its excerpt lies; b"" for its newest."""


class ExcerptQuery(NamedTuple):
    """The newest `limit` items of all `places` together, from the key `stop` on."""

    places: list[Place]
    stop: bytes
    limit: int


class _Answer(NamedTuple):
    """The valid response of a `node` to a `request`."""

    node: str
    request: AskExcerpts
    excerpts: Excerpts


def ends_at_blocks(page: CachedPage) -> bool:
    """Return whether no excerpt can extend a page, since blocks come next: see `Excerpts`."""
    return len(page.low) == _TIMESTAMP_BYTES


class ExcerptReader:
    """Reads excerpts of the timelines of one storage group."""

    def __init__(self, planner: RoundPlanner, suspicion: Suspicion, timeouts: ReadTimeouts, counters: Counters) -> None:
        self._planner = planner
        self._suspicion = suspicion
        self._timeouts = timeouts
        self._counters = counters

    def read(self, query: ExcerptQuery, left_s: float, *, will_stay: bool) -> Script[dict[Place, CachedPage]]:
        """Return the excerpts that were found.

        Newest ones have labels, and the replicas are ready for their revalidation.

        `will_stay`: they are likely to stay cached, so the last replica has to be ready too (`standby_replicas.py`).
        """
        timelines = [timeline for timeline, _ in query.places]
        orders = self._planner.orders(timelines)
        requests = self._requests(query, [order for _, order in orders], will_stay=will_stay)
        if any(node in self._suspicion for node in requests):  # no majority is left: strong reads know what to do
            return {}
        calls = [self._timeouts.call(node, request, left_s) for node, request in requests.items()]
        self._counters.add("piece_requests", len(calls))
        replies = yield calls
        answers = [answer for answer in map(self._answer_of, calls, requests.values(), replies) if answer is not None]
        found: dict[Place, CachedPage] = {}
        for answer in answers:
            found |= _pages_of(answer.request, answer.excerpts)
        self._label(found, zip(timelines, [priority for priority, _ in orders], strict=True), answers)
        return found

    def _requests(self, query: ExcerptQuery, orders: list[list[str]], *, will_stay: bool) -> dict[str, AskExcerpts]:
        """Ask the first replica of each timeline for its excerpt. The next ones will be asked about a newest one."""
        replicas = self._planner.routing.topology.storage_replicas
        voters = replicas if will_stay and not self._suspicion.remembers else majority_of(replicas)
        requests: defaultdict[str, AskExcerpts] = defaultdict(lambda: AskExcerpts([], [], query.stop, query.limit, []))
        for (timeline, bound), order in zip(query.places, orders, strict=True):
            request = requests[order[0]]
            request.timelines.append(timeline)
            request.bounds.append(bound)
            if not bound:
                for node in order[1:voters]:
                    requests[node].others.append(timeline)
        return requests

    def _answer_of(self, call: Call, request: AskExcerpts, reply: Message | CallFailed) -> _Answer | None:
        """Return a valid response, or record the failure of its node."""
        if isinstance(reply, Excerpts):
            if _fits(reply, request):
                return _Answer(call.node, request, reply)
            self._counters.add("bad_answers")
        elif not (isinstance(reply, CallFailed) and reply.sent and self._timeouts.was_hurried(call)):
            self._counters.add("node_failures")
            self._suspicion.blame(call.node, reply, AskVersions([]))
        return None

    def _label(
        self, found: dict[Place, CachedPage], priorities: Iterable[tuple[bytes, int]], answers: list[_Answer]
    ) -> None:
        """Give newest excerpts their labels.

        A horizon hash that all have reported counts for any replica: see `Same`.
        """
        reported = {answer.excerpts.horizon_hash for answer in answers}
        common = (*reported,) * MAX_REPLICAS
        differing = self._horizon_hashes(found, answers) if len(reported) > 1 else None
        seed = self._planner.routing.topology.digest_seed
        for timeline, priority in priorities:
            if (page := found.get((timeline, b""))) is not None:
                hashes = common if differing is None else differing[timeline]
                page.label = pack_label(timeline_digest(timeline, seed), page.version, *hashes, priority)

    def _horizon_hashes(self, found: dict[Place, CachedPage], answers: list[_Answer]) -> dict[bytes, list[int]]:
        """Return for each newest excerpt the hashes of the replicas that have reported its horizon, 0 for others."""
        routing = self._planner.routing
        hashes: defaultdict[bytes, list[int]] = defaultdict(lambda: [0] * MAX_REPLICAS)
        for node, request, excerpts in answers:
            columns = request.timelines + request.others, unpack_i64(excerpts.chosen), unpack_i64(excerpts.horizons)
            for timeline, chosen, horizon in zip(*columns, strict=True):
                page = found.get((timeline, b""))
                if page is not None and chosen >= 0 and horizon == page.horizon:
                    nodes = routing.storage_nodes(routing.storage_group_of(bucket_of(timeline)))
                    if node in nodes:  # else the bucket has just moved
                        hashes[timeline][nodes.index(node)] = excerpts.horizon_hash
        return hashes


def _fits(answer: Excerpts, request: AskExcerpts) -> bool:
    """Return whether the columns of a response are as long as they have to be."""
    count, items = len(request.timelines), len(answer.keys)
    return (
        len(answer.chosen) == len(answer.horizons) == 8 * (count + len(request.others))
        and len(answer.lows) == count
        and len(answer.places) == len(answer.counts)
        and len(answer.places) % 4 == 0
        and max(unpack_u32(answer.places), default=-1) < count
        and sum(unpack_u32(answer.counts)) == len(answer.values) == items
        and len(answer.versions) == len(answer.written) == 8 * items
    )


def _pages_of(request: AskExcerpts, answer: Excerpts) -> dict[Place, CachedPage]:
    """Return the excerpts of a response. Only one below which blocks begin may have an empty range."""
    pages: dict[Place, CachedPage] = {}
    places = list(zip(request.timelines, request.bounds, strict=True))
    facts = zip(places, answer.lows, unpack_i64(answer.chosen), unpack_i64(answer.horizons), strict=False)
    for place, low, version, horizon in facts:
        high = place[1]
        if version >= 0 and (not high or low < high):
            pages[place] = head_of(version, low, high, horizon)
        elif version >= 0 and len(low) == _TIMESTAMP_BYTES:
            pages[place] = head_of(version, high, high, horizon)
    versions, written, end = unpack_i64(answer.versions), unpack_i64(answer.written), 0
    for at, count in zip(unpack_u32(answer.places), unpack_u32(answer.counts), strict=True):
        part, end = slice(end, end + count), end + count
        if (head := pages.get(places[at])) is not None:
            rows = TimelineRows(answer.keys[part], b"", answer.values[part], versions[part], written[part])
            page = CachedPage.of(rows, version=head.version, low=head.low, high=head.high, horizon=head.horizon)
            pages[places[at]] = page
    return pages
