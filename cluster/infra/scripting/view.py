"""State that a client keeps between calls: topology, recent failures, versions seen, request ids. *Pure*.

Stored data stays correct without any of this: a client with a stale topology gets an error, one without a version
learns it from the first conflict, and suspicion only changes the order in which nodes are tried.

The scripts of lone calls use it in their callers' threads, where an interrupt may come between any two steps. So the
health of nodes and groups changes only through `on_loop`, and everything else in single steps of the interpreter.
"""

from __future__ import annotations

import itertools
import operator
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from itertools import repeat
from random import Random
from struct import Struct
from typing import TYPE_CHECKING, Concatenate, ParamSpec

from ...base.node_names import group_of
from ...base.support.adaptive_timeout import AdaptiveTimeout
from ...base.support.backoff import doubled_s
from ...base.support.majority import is_majority
from ...errors import Unavailable
from ...model.config import defaults
from ...model.placement.routing import Routing
from ...model.placement.topology import Topology
from ...model.timelines.id_kinds import stamp_at
from .health.outages import Outages, storage_group_name, why_refused
from .health.suspicion import Suspicion

if TYPE_CHECKING:
    from ...model.config.model import ClientConfig

P = ParamSpec("P")

_JOINING_S = 10.0  # a node that a new topology has added may need this long to become reachable
_JOIN_PAUSE_S = 0.2
_CALM_S = 1.0  # after a group's answer: a single timeline in trouble must not cause one probe after the other
_LONGEST_ATTEMPT = 2  # times `timeout_s`: a node that is at work gets two thirds of the longest call
_REQUEST_ID = Struct(">8sQ")


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """Settings of one client.

    `timeout_s`: how long a call continues without a sign that the store works on it, counted from its start. So it is
    the full time-out if the store is silent; a slow store has longer, at most twelve times that.
    `quiet_s`: a node that does not respond to a request for this long is pinged; if it stays silent for
    as long again (a write: for `attempt_timeout_s` in all), the request goes to the next node.
    `attempt_timeout_s`: see `quiet_s`; a node that answers pings has four times that for a read before the next
    node is tried. Lower means faster failover, and more needless second attempts. All of these are longer while
    responses are slow.
    `suspect_s`, `suspect_max_s`: a node that failed is tried last for this long, doubling with each further failure.
    `relapse_max_s`: limit for a node that alternately responds and fails: four times as long each time.
    `probation_s`, `probation_timeout_s`: for how long after a failure a node that responds again has a shorter
    time-out, and that time-out.
    `back_off_s`, `back_off_max_s`: pause before a retry, doubling, with jitter.
    `seen_timelines`: number of versions remembered, about 200 bytes each.
    `batch_items`, `batch_bytes`: calls are merged into one batch up to this many requests and bytes. `max_batches`: in
    flight at most, per kind of call and storage group. `patience_s`: a batch that takes longer no longer delays
    the next one.
    `queued_items`, `queued_bytes`: limits of one queue (one per kind of call and storage group).
    """

    timeout_s: float = defaults.CLIENT_TIMEOUT_S
    attempt_timeout_s: float = defaults.CLIENT_ATTEMPT_TIMEOUT_S
    quiet_s: float = 0.1
    suspect_s: float = 1.0
    suspect_max_s: float = 8.0
    relapse_max_s: float = 16.0
    probation_s: float = 60.0
    probation_timeout_s: float = 0.2
    back_off_s: float = 0.005
    back_off_max_s: float = 0.5
    seen_timelines: int = 100_000
    batch_items: int = defaults.CLIENT_BATCH_REQUESTS
    batch_bytes: int = defaults.CLIENT_BATCH_MB << 20
    max_batches: int = defaults.CLIENT_MAX_BATCHES
    patience_s: float = defaults.CLIENT_PATIENCE_MS / 1_000
    queued_items: int = defaults.CLIENT_MAX_QUEUED_REQUESTS
    queued_bytes: int = defaults.CLIENT_MAX_QUEUED_MB << 20


def settings_of(config: ClientConfig) -> ClientSettings:
    """Return the client's settings from the configuration, with defaults for those that it does not contain."""
    return ClientSettings(
        timeout_s=config.timeout_s,
        attempt_timeout_s=config.attempt_timeout_s,
        batch_items=config.batch_requests,
        batch_bytes=config.batch_mb << 20,
        max_batches=config.max_batches,
        patience_s=config.patience_ms / 1_000,
        queued_items=config.max_queued_requests,
        queued_bytes=config.max_queued_mb << 20,
    )


def _on_loop(change: Callable[Concatenate[View, P], None]) -> Callable[Concatenate[View, P], None]:
    @wraps(change)
    def method(view: View, /, *arguments: P.args, **named: P.kwargs) -> None:
        view.on_loop(partial(change, view, *arguments, **named))

    return method


class View:
    """State shared by all calls of one client. `now`: monotonic seconds. `wall_s`: seconds since 1970.

    `on_loop`: makes a change on the client's event loop: at once from there, and else soon.
    """

    def __init__(
        self,
        topology: Topology,
        *,
        now: Callable[[], float],
        random: Random,
        settings: ClientSettings | None = None,
        wall_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.routing = Routing(topology)
        self.now = now
        self.wall_s = wall_s
        self.random = random
        self.settings = settings or ClientSettings()
        # Follows the responses to pings: the duration of a call says little about that of the next.
        self.adaptive_timeout = AdaptiveTimeout()
        self.closing = False  # calls in progress end at their next step
        self.reads_are_own = False  # reads by the store's own commands, which nodes don't count by age
        self.on_loop: Callable[[Callable[[], None]], None] = operator.call
        self.on_stale: Callable[[], None] = lambda: None  # called when a node rejects our topology
        self.remark_on_silence: Callable[[], str] = lambda: ""  # added to the error of a call that has timed out
        self._seen: OrderedDict[bytes, int] = OrderedDict()
        self.suspicion = Suspicion(
            now,
            first_s=self.settings.suspect_s,
            longest_s=self.settings.suspect_max_s,
            relapse_longest_s=self.settings.relapse_max_s,
            probation_s=self.settings.probation_s,
            probed=False,
        )
        self.suspicion.set_topology(topology)
        self.read_outages, self.write_outages = Outages(now, _CALM_S), Outages(now, _CALM_S)
        self._joined: dict[str, float] = {}  # nodes that later topologies have added, and when
        own = random.randbytes(8)
        self._id_prefix = own[:2]
        # There is room for ids in the lowest bits, and in the highest.
        self._id_numbers = itertools.count((int.from_bytes(own[2:], "big") << 15) + 1)

    def update(self, topology: Topology) -> None:
        """Use another topology from the next attempt on."""
        known, now = set(self.routing.topology.node_names()), self.now()
        added = {name: now for name in topology.node_names() if name not in known}
        self._joined = {name: at for name, at in self._joined.items() if at > now - _JOINING_S} | added
        self.routing = Routing(topology)
        self.suspicion.set_topology(topology)

    def next_request_ids(self, count: int) -> list[bytes]:
        head = stamp_at(self.wall_s()) + self._id_prefix
        return list(map(_REQUEST_ID.pack, repeat(head, count), self._id_numbers))

    @property
    def all_well(self) -> bool:
        """Whether no node failed recently, rests or is slow: then all requests go to their first choice."""
        return not self.suspicion.remembers

    def is_well(self, node: str) -> bool:
        """Return whether the node is neither suspected, nor on probation, nor resting, nor slow."""
        return self.suspicion.is_clean(node)

    def choose(self, candidates: Sequence[str], tried: Collection[str] = (), timeline: bytes = b"") -> str | None:
        """Return the first candidate that was neither tried nor suspected, else the first untried one.

        Candidates on the machine of a node that has just failed come after the others. None if all were tried.
        `timeline`: see `Suspicion.last`.
        """
        untried = [node for node in candidates if node not in tried] if tried else candidates
        return next(iter(self.suspicion.last(untried, timeline)), None)

    @_on_loop
    def unreachable(self, node: str) -> None:
        """Record that the node could not be reached.

        If the topology has just added it, it may not listen yet: that is no failure, and it is tried again soon.
        """
        if self.now() < self._joined.get(node, float("-inf")) + _JOINING_S:
            self.suspicion.rest(node, _JOIN_PAUSE_S)
        else:
            self.suspect(node)

    @_on_loop
    def suspect(self, node: str) -> None:
        """Record that the node did not respond: try it last for a while."""
        self.suspicion.suspect(node)
        if self.has_several_groups:
            tier, group = group_of(node)
            if tier == "storage" and group < self.routing.topology.storage_groups:
                replicas = self.routing.storage_nodes(group)
                if is_majority(sum(map(self.suspicion.is_down, replicas)), len(replicas)):
                    self.doubt(group)

    @property
    def has_several_groups(self) -> bool:
        """Only several storage groups need the circuit breaker: calls that wait for a lone group delay no others."""
        return self.routing.topology.storage_groups > 1

    @_on_loop
    def doubt(self, group: int) -> None:
        """Record that a storage group may be down."""
        self.read_outages.doubt(group, self.now())
        self.write_outages.doubt(group, self.now())

    @_on_loop
    def timed_out(self, group: int) -> None:
        """Record that a call for a storage group has timed out."""
        self.read_outages.timed_out(group, self.settings.timeout_s / 2)
        self.write_outages.timed_out(group, self.settings.timeout_s / 2)

    def refusal(self, group: int) -> Unavailable:
        """Return the error of a call that needs a storage group that is down."""
        name = storage_group_name(group)
        return Unavailable(why_refused(name), retry_after_s=self.settings.back_off_max_s, group=name)

    def require_all_groups(self) -> None:
        """Raise Unavailable if a storage group is down."""
        if self.read_outages.down:
            raise self.refusal(min(self.read_outages.down))

    @_on_loop
    def rest(self, node: str, seconds: float) -> None:
        """Record that the node asked for a pause of `seconds`: try it last until then."""
        self.suspicion.rest(node, seconds)

    def trust(self, node: str) -> None:
        """Record that the node responded."""
        if self.suspicion.awaits_response(node):
            self.on_loop(partial(self.suspicion.trust, node))

    def is_suspect(self, node: str) -> bool:
        """Return whether the node failed recently, rests or is avoided as slow."""
        return node in self.suspicion

    def attempt_timeout_s(self) -> float:
        """Return `settings.attempt_timeout_s`, or more while responses are slow."""
        most_s = _LONGEST_ATTEMPT * self.settings.timeout_s
        return self.adaptive_timeout.max_wait_s(self.now(), self.settings.attempt_timeout_s, most_s)

    def silence_s(self, node: str, *, stays: bool) -> float:
        """Return the time-out of a ping in a call's first attempt, which leaves most of the call's time to others.

        `stays`: the node's requests are expensive to move to another one.
        """
        timeout_s = self.settings.timeout_s
        most_s = self.adaptive_timeout.max_wait_s(self.now(), timeout_s / 2, timeout_s) / 2
        return min(self.longest_silence_s(node, stays=stays), most_s)

    def longest_silence_s(self, node: str, *, stays: bool) -> float:
        """Return the time-out of a ping in a later attempt."""
        settings = self.settings
        least_s = settings.quiet_s
        if stays:
            usual_s = self.suspicion.timeout_s(node, settings.attempt_timeout_s, settings.probation_timeout_s)
            least_s = max(least_s, usual_s - settings.quiet_s)
        return self.adaptive_timeout.max_wait_s(self.now(), least_s, settings.timeout_s)

    def remember(self, timeline: bytes, version: int) -> None:
        """Record a version that the timeline has reached."""
        seen = self._seen
        if version > seen.get(timeline, 0):
            seen[timeline] = version
            if len(seen) > self.settings.seen_timelines:
                seen.popitem(last=False)
        try:  # noqa: SIM105 (which would take three more calls)
            seen.move_to_end(timeline)
        except KeyError:
            pass

    def remember_all(self, timelines: Sequence[bytes], versions: Sequence[int]) -> None:
        """Record the versions that timelines have reached. Of two threads, that with the lower one may win: no harm."""
        seen = self._seen
        for timeline, version in zip(timelines, versions, strict=True):
            if version > seen.get(timeline, 0):
                seen[timeline] = version
        if 2 * len(seen) > self.settings.seen_timelines:  # the order of use matters only near the limit
            deque(map(seen.move_to_end, filter(seen.__contains__, timelines)), maxlen=0)
        while len(seen) > self.settings.seen_timelines:
            seen.popitem(last=False)

    def all_seen(self, timelines: Sequence[bytes]) -> list[int]:
        """Return the greatest known version of each timeline, 0 for none."""
        return list(map(self._seen.get, timelines, repeat(0)))

    def seen(self, timeline: bytes) -> int:
        """Return the greatest known version of the timeline, 0 for none."""
        return self._seen.get(timeline, 0)

    def back_off_s(self, repeats: int) -> float:
        """Return the pause before attempt `repeats` + 1: doubling, jittered between half and full length."""
        longest_s = doubled_s(self.settings.back_off_s, repeats, self.settings.back_off_max_s)
        return longest_s * (0.5 + 0.5 * self.random.random())
