"""The judge of each node's health: its state, and when to try it again (*pure*).

    state        begins when the node               ends                                  the node is asked
    HEALTHY                                                                               in its turn
    SUSPECTED    does not respond                   with a response                       last
    RESTING      responds "not yet"                 after the time that it has named      last
    SLOW         is far slower than its peers       after a hold, timeline by timeline    last
    RECOVERING   is no longer suspected             after its probation                   in its turn

Callers only bring evidence: the outcomes of requests, of probes (`requests/probes.py`), and of rounds of pings
(`speed_watch.py`).

A node that did not respond is *suspected*: tried last, until it has responded to something. A caller that *probes*
sends it a small request, apart from all user requests, after a pause that doubles, so that no user request waits for
it. Without probes a suspicion expires, at the cost of one request that times out each time the node is still
unavailable.

A node that goes up and down every second or two would be trusted and fail again and again. So earlier failures are
not forgotten at the first response. After a *relapse* the pause is four times as long, and the suspicion ends only when
the node has responded four times, a second apart. And a node *on probation* has a shorter time-out than others.

Failures on one machine are correlated: for a moment after a node failed, the other nodes of its machine are tried after
those of other machines, since the machine may have failed, or the network to it.

A node that responds "not yet" (it starts, it copies lost data, its disk is full) has not failed. It *rests* for
as long as it requested, and that does not count as a failure afterwards.

A node that responds, but much later than its peers, is *avoided* (`slow_nodes.py`): tried last, unless one of these
peers fails or rests, since it is needed then.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from zlib import crc32

from ....base.support.backoff import doubled_s
from ....model.messages import Failure, Message, Ping
from ....model.placement.topology import Topology
from ..effects import CallFailed
from .slow_nodes import Delays, GroupSpeeds

_RELAPSE_FACTOR = 4.0
_ANSWERS_AFTER_RELAPSE = 4
_URGENT_PAUSE_S = 0.1
MAX_HINT_S = 60.0  # limit for the pause that a node can request
_PING = Ping()


class Health(Enum):
    """The state of a node. If several apply, the first one counts."""

    SUSPECTED = auto()
    RESTING = auto()
    SLOW = auto()
    RECOVERING = auto()
    HEALTHY = auto()


_ASKED_LAST = (Health.SUSPECTED, Health.RESTING, Health.SLOW)


@dataclass(slots=True)
class _Record:
    """`pause_s`: before the next probe, or the last one. `probe_at`: when the next one is, or would have been, due.

    `since`: when the suspicion began. `probed_at`: when the node was last probed. `needed`: responses that end
    the suspicion, of which `missing` are outstanding; the next one counts from `counts_at` on.
    """

    pause_s: float
    since: float
    probe_at: float
    probe: Message
    probed_at: float
    needed: int = 1
    missing: int = 1
    counts_at: float = 0.0
    suspected: bool = True
    trusted_at: float = 0.0


class Suspicion:
    """The `Health` of all nodes, as one caller sees it. `now`: monotonic seconds.

    One thread records events. Others may ask about single nodes meanwhile: that changes nothing, and reads each dict in
    a single step.
    """

    def __init__(
        self,
        now: Callable[[], float],
        *,
        first_s: float,
        longest_s: float,
        relapse_longest_s: float = 16.0,
        probation_s: float = 60.0,
        probed: bool = True,
    ) -> None:
        """A node is tried again after `first_s`, then after twice as long each time, up to `longest_s`; after a
        relapse four times as long, up to `relapse_longest_s`. Failures are forgotten after `probation_s`.

        `probed`: whether the caller probes suspected nodes (see `due`); else suspicions expire.
        """
        self.probed = probed
        self.on_suspect: Callable[[], None] = lambda: None  # wakes the prober
        self._now = now
        self._first_s = first_s
        self._longest_s = longest_s
        self._relapse_longest_s = relapse_longest_s
        self._probation_s = probation_s
        self._records: dict[str, _Record] = {}
        self._resting: dict[str, float] = {}  # end of each node's last rest
        self._rested_at = -math.inf  # the latest of these
        self._slow: dict[str, tuple[Sequence[str], float]] = {}  # see `avoid`
        self._speeds: dict[tuple[str, ...], GroupSpeeds] = {}
        self._hosts: dict[str, str] = {}

    # ------------------------------------------------------------ state of nodes

    def set_topology(self, topology: Topology) -> None:
        """Set the nodes of the cluster, and the machine of each. Records of other nodes are dropped."""
        nodes = set(topology.node_names())
        hosts = {name: address.host for name, address in topology.addresses.items() if address.host}
        self._records = {node: record for node, record in self._records.items() if node in nodes}
        self._resting = {node: until for node, until in self._resting.items() if node in nodes}
        self._rested_at = max(self._resting.values(), default=-math.inf)
        self._slow = {node: found for node, found in self._slow.items() if node in nodes}
        self._hosts = hosts if len(set(hosts.values())) > 1 else {}

    def health(self, node: str, timeline: bytes = b"") -> Health:
        """Return the state of a node. `timeline`: that of a request, which a slow node may have got back."""
        if self._is_suspected(node):
            return Health.SUSPECTED
        if self._rests(node):
            return Health.RESTING
        if self._is_avoided(node, timeline):
            return Health.SLOW
        return Health.RECOVERING if self.on_probation(node) else Health.HEALTHY

    def __contains__(self, node: str) -> bool:
        """Return whether a node is asked last."""
        return self.health(node) in _ASKED_LAST

    def is_down(self, node: str) -> bool:
        """Return whether a node is suspected or rests."""
        return self._is_suspected(node) or self._rests(node)

    def __bool__(self) -> bool:
        """Return whether any node is suspected or rests."""
        if self._records and any(record.suspected for record in self._records.values()):
            return True
        return bool(self._resting) and self._now() < self._rested_at

    @property
    def remembers(self) -> bool:
        """Whether any node has failed recently, rests or is slow."""
        return bool(self._records or self._slow or (self._resting and self._now() < self._rested_at))

    def names(self) -> list[str]:
        """Return the suspected nodes."""
        return sorted(node for node in self._records if self._is_suspected(node))

    def last(self, nodes: Sequence[str], timeline: bytes = b"") -> list[str]:
        """Reorder nodes, so that suspected, resting and avoided ones come last.

        Before them come those on the machine of a node that has just failed. `timeline`: see `health`.
        """
        if not self.remembers:
            return list(nodes)
        near = self._just_failed_hosts()

        def rank(node: str) -> int:
            return 2 if self.health(node, timeline) in _ASKED_LAST else int(self._hosts.get(node) in near)

        return sorted(nodes, key=rank)

    def is_demoted(self, node: str) -> bool:
        """Return whether `last` may put a node behind others."""
        return node in self or self._hosts.get(node) in self._just_failed_hosts()

    def is_clean(self, node: str) -> bool:
        """Return whether a node has no record: it is not suspected, was not recently, does not rest, is not slow."""
        return node not in self._records and node not in self._slow and not (self._resting and self._rests(node))

    def awaits_response(self, node: str) -> bool:
        """Return whether `trust` may change the record of a node."""
        record = self._records.get(node)
        return record is not None and (record.suspected or self._is_forgotten(record))

    def on_probation(self, node: str) -> bool:
        """Return whether the node was suspected recently, but is not any more."""
        record = self._records.get(node)
        return record is not None and not self._is_suspected(node) and not self._is_forgotten(record)

    def timeout_s(self, node: str, usual_s: float, probation_s: float) -> float:
        """Return the time-out for a node: `usual_s`, or at most `probation_s` if it failed recently."""
        return min(usual_s, probation_s) if self._records and self.on_probation(node) else usual_s

    # ------------------------------------------------------------ events

    def suspect(self, node: str, probe: Message = _PING) -> None:
        """Record that a node did not respond. Calls that failed together count once.

        `probe`: a small request that the node should respond to.
        """
        now, record = self._now(), self._records.get(node)
        if record is None or self._is_forgotten(record):
            self._records[node] = _Record(self._first_s, now, now + self._first_s, probe, now)
        elif record.suspected:
            record.missing = record.needed
            if now < record.probe_at:
                return
            self._postpone_probe(record, now)
        else:
            pause_s = min(_RELAPSE_FACTOR * record.pause_s, self._relapse_longest_s)
            needed, counts_at = _ANSWERS_AFTER_RELAPSE, now + self._first_s
            self._records[node] = _Record(pause_s, now, now + pause_s, probe, now, needed, needed, counts_at)
        self.on_suspect()

    def blame(self, node: str, answer: Message | CallFailed, probe: Message = _PING) -> None:
        """Record a failed call: a node that named a time to retry is alive and only rests, others are suspected."""
        seconds = hint_s(answer)
        if isinstance(answer, Failure) and answer.fields.get("busy"):
            return  # overloaded; other nodes probably are too
        if seconds:
            self.rest(node, seconds)
        else:
            self.suspect(node, probe)

    def rest(self, node: str, seconds: float) -> None:
        """Record that a node asked for a pause of `seconds`."""
        self._resting[node] = max(self._resting.get(node, 0.0), self._now() + seconds)
        self._rested_at = max(self._rested_at, self._resting[node])

    def trust(self, node: str, *, at_once: bool = False) -> None:
        """Record a response. After a relapse only one per second counts, unless the node is needed `at_once`."""
        record = self._records.get(node)
        if record is None:
            return
        now = self._now()
        if not record.suspected:
            if self._is_forgotten(record):
                del self._records[node]
            return
        if record.needed > 1 and not at_once:
            if now < record.counts_at:
                return
            record.missing -= 1
            record.counts_at = record.probe_at = now + self._first_s
            if record.missing:
                return
        record.suspected, record.trusted_at = False, now

    # ------------------------------------------------------------ rounds of pings

    def speeds(self, group: tuple[str, ...]) -> GroupSpeeds:
        """Return the recent rounds of a group, which are kept until `forget_group`."""
        if group not in self._speeds:
            self._speeds[group] = GroupSpeeds(group)
        return self._speeds[group]

    def note_round(self, group: tuple[str, ...], delays: Delays) -> str:
        """Record a round in which all nodes have responded. Return the node that calls should leave now, or ""."""
        speeds = self.speeds(group)
        self._slow.pop(speeds.slow, None)
        is_news = speeds.note(self._now(), delays)
        if speeds.slow:
            self.avoid(speeds.slow, group, speeds.returned)
        return speeds.slow if is_news and speeds.slow in self else ""

    def avoid(self, node: str, group: Sequence[str], returned: float = 0.0) -> None:
        """Record that a node is the slow one of a group. `returned`: the share of its timelines that it has back."""
        self._slow[node] = group, returned

    def forget_group(self, group: tuple[str, ...]) -> None:
        """Drop the rounds and the verdict of a group whose members have changed."""
        if (speeds := self._speeds.pop(group, None)) is not None:
            self._slow.pop(speeds.slow, None)

    # ------------------------------------------------------------ probes

    def due(self, *, urgent: bool = False) -> list[tuple[str, Message]]:
        """Return the nodes to probe, with the request to send; each is returned once per pause.

        `urgent`: too few other nodes are left, so one is needed, and it may have recovered long before its pause is
        over: then each node is returned up to ten times a second.
        """
        if not self._records:
            return []
        now = self._now()
        ready = []
        for node, record in self._records.items():
            is_due = record.probe_at <= now
            if record.suspected and (is_due or (urgent and record.probed_at + _URGENT_PAUSE_S <= now)):
                if is_due:
                    self._postpone_probe(record, now)
                record.probed_at = now
                ready.append((node, record.probe))
        return ready

    def next_due(self) -> float | None:
        """Return when the next node is to be probed, None if none is suspected."""
        return min((record.probe_at for record in self._records.values() if record.suspected), default=None)

    # ------------------------------------------------------------ helpers

    def _is_suspected(self, node: str) -> bool:
        record = self._records.get(node)
        return record is not None and record.suspected and (self.probed or self._now() < record.probe_at)

    def _is_avoided(self, node: str, timeline: bytes = b"") -> bool:
        if (verdict := self._slow.get(node)) is None:
            return False
        group, returned = verdict
        if timeline and crc32(timeline) < returned * (1 << 32):
            return False
        return not any(self.is_down(peer) for peer in group if peer != node)

    def _rests(self, node: str) -> bool:
        until = self._resting.get(node)
        return until is not None and self._now() < until

    def _just_failed_hosts(self) -> set[str]:
        """Return the machines of the nodes whose suspicion has just begun."""
        if not (hosts := self._hosts):
            return set()
        newest = self._now() - self._first_s
        return {
            hosts[node]
            for node, record in self._records.copy().items()
            if record.suspected and record.since > newest and node in hosts
        }

    def _is_forgotten(self, record: _Record) -> bool:
        return not record.suspected and self._now() >= record.trusted_at + self._probation_s

    def _postpone_probe(self, record: _Record, now: float) -> None:
        record.pause_s = max(record.pause_s, doubled_s(record.pause_s, 1, self._longest_s))
        record.probe_at = now + record.pause_s


def hint_s(answer: Message | CallFailed) -> float:
    """Return the retry hint of a response in seconds, 0 if it has none."""
    hint = answer.fields.get("retry_after_s") if isinstance(answer, Failure) else None
    return min(float(hint), MAX_HINT_S) if isinstance(hint, int | float) and hint > 0 else 0.0
