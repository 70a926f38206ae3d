"""Compares all replicas of every group by digest, while reads and writes continue, and repairs differences.

*Pure* (a script, see `effects.py`), but for `verify_in_subtasks`, which compares the buckets of all groups side by
side.

The replicas of a group are asked for pages of digests from the same place on.
Timelines for which all of them report the same version and digest are done. The others are requested again by name:
first at the greatest version that any replica had initially (so a stale replica must catch up to it, and one that has
moved on reports the past), then at the present version, with growing pauses. What is still undecided after the last
round is reported as such. So is a replica that does not respond: the others are compared without it.

A repair uses the same loop. A replica that a majority disagrees with is asked to replace the timeline by the state of a
replica of that majority, and both are compared again. Where no majority agrees nothing is changed, since it is unknown
which replica is right, unless the caller names one. A replica and an unchecked copy of its files count as one.

While buckets move between storage groups, a replica leaves out those that it does not serve. A bucket counts as
compared only if all replicas of the group served it throughout (`bucket_ownership.py`); further rounds compare the
other buckets in their new group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from ...base.node_names import in_tiers
from ...base.support.backoff import Backoff
from ...errors import InvalidRequest
from ...infra.scripting.bucket_ownership import served_between
from ...infra.scripting.digest_reports import DIFFERS, EQUAL, Comparison, DigestReport, reports_in
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Call, CallFailed, Script, Sleep, reason_of
from ...infra.scripting.replicas import Query, Timeouts, outcome_of
from ...infra.scripting.subtasks import ProgressSum, Runner, Subtask, TaskContext
from ...infra.scripting.view import View
from ...model.keys import bucket_of, bucket_prefix, main_table, split_timeline
from ...model.messages import (
    AskBootIds,
    AskDigests,
    BarTimelines,
    BootIds,
    Digests,
    Message,
    Pong,
    RepairTimelines,
)
from ...model.placement.bucket_set import BucketSet
from ...model.placement.rebalancing import Rebalancing
from ...model.placement.routing import Routing
from ...model.placement.topology import Topology
from ...model.timelines.digest_parts import DIGEST_BYTES
from .compare import BEHIND, Difference, conclusion, trusting

_END = b"\xff" * 8  # after every timeline key
_BOOT_IDS_S = 3.0  # time-out of a query that replicas answer at once
_IDLE_ROUNDS = 20  # consecutive rounds without progress, after which buckets that keep moving are left out


@dataclass(frozen=True, slots=True)
class VerifySettings:
    """Settings of a comparison.

    `timelines_per_s`: rate limit, over all replicas of a group at once; with `limits_all_groups`, for all groups
    together. `rounds`: how often a changing timeline is requested again; the pause between them starts at `pause_s` and
    doubles up to `pause_max_s`, in all some seconds more than the interval at which replicas compare their progress.
    `max_wait_s`: how long a replica may fail to respond until the others continue without it. `named`: maximum number
    of differences listed; further ones are only counted. `by_name`: timelines in one request by name, and in one repair
    order. `repair_wait_s`: time limit for repairing the timelines of a page, after which those that still differ
    count as not repaired. `trusted`: the node that is right where no majority of its group agrees.
    """

    timelines_per_s: float = 20_000.0
    rounds: int = 12
    pause_s: float = 0.02
    pause_max_s: float = 1.0
    max_wait_s: float = 5.0
    call_timeout_s: float = 20.0
    named: int = 1_000
    by_name: int = 100
    repair_wait_s: float = 20.0
    trusted: str | None = None
    limits_all_groups: bool = False


@dataclass(frozen=True, slots=True)
class NotCompared:
    """A replica that was left out of its group's comparison, from `bucket` on."""

    group: int
    replica: int
    node: str
    bucket: int
    reason: str


@dataclass(slots=True)
class VerifyReport:
    """Result of a comparison.

    `timelines`: compared, `equal`: on all replicas that were compared. `differing`, `behind`, `undecided`: see
    `compare.Difference`; those that were repaired count as `mended` and `equal`. `differences`: the first of them, with
    details, including repaired ones. `buckets_done`: compared on at least two replicas, of `buckets`. `stale_caches`:
    cache nodes that may still serve what was repaired, with the reason.
    """

    groups: int = 0
    buckets: int = 0
    buckets_done: int = 0
    timelines: int = 0
    equal: int = 0
    differing: int = 0
    behind: int = 0
    undecided: int = 0
    mended: int = 0
    seconds: float = 0.0
    differences: list[Difference] = field(default_factory=list)
    not_compared: list[NotCompared] = field(default_factory=list)
    stale_caches: dict[str, str] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether every replica of every bucket was compared, and all of them are equal."""
        wrong = self.differing or self.behind or self.undecided or self.not_compared
        return not wrong and self.buckets_done == self.buckets

    def add(self, subtask: VerifyReport, named: int) -> None:
        """Add what a subtask has found. `named`: see `VerifySettings`."""
        for name in ("buckets", "buckets_done", "timelines", "equal", "differing", "behind", "undecided", "mended"):
            setattr(self, name, getattr(self, name) + getattr(subtask, name))
        self.groups = max(self.groups, subtask.groups)
        self.differences = (self.differences + subtask.differences)[:named]
        self.not_compared += [one for one in subtask.not_compared if one not in self.not_compared]
        self.stale_caches |= subtask.stale_caches


@dataclass(frozen=True, slots=True)
class VerifyProgress:
    """Progress of a comparison."""

    buckets_done: int
    buckets: int
    timelines: int
    found: int  # timelines that are not equal


async def verify_in_subtasks(
    runner: Runner,
    view: View,
    *,
    settings: VerifySettings | None = None,
    table: bytes | None = None,
    with_repair: bool = False,
    progress: Callable[[VerifyProgress], None] = lambda _: None,
) -> VerifyReport:
    """Compare all replicas of every storage group, side by side. Raises InvalidRequest if groups have one replica.

    `table`: only its timelines; else all, and each bucket's cold links. `with_repair`: replace what a majority
    disagrees with.
    """
    routing, settings, began_s = view.routing, settings or VerifySettings(), view.now()
    _require_comparable(routing, settings)
    buckets, report = routing.topology.buckets, VerifyReport()
    progress_sum = ProgressSum(lambda done, timelines, found: progress(VerifyProgress(done, buckets, timelines, found)))
    subtasks = [
        Subtask(
            f"{'repair' if with_repair else 'verify'} of storage group {group}",
            partial(_verify_subtask, its.tolist(), settings, table, with_repair),
            routing.storage_nodes(group),
            on_progress=progress_sum.of_subtask(),
        )
        for group in range(routing.topology.storage_groups)
        if len(its := routing.buckets_of_storage_group(group))
    ]
    for subtask in await runner.results(subtasks):
        report.add(subtask, settings.named)
    report.seconds = view.now() - began_s
    return report


async def _verify_subtask(
    buckets: Sequence[int], settings: VerifySettings, table: bytes | None, with_repair: bool, context: TaskContext
) -> VerifyReport:
    def progress(now: VerifyProgress) -> None:
        context.progress((now.buckets_done, now.timelines, now.found))

    comparison = _Comparison(context.view.routing, settings, table, with_repair, progress, buckets)
    if settings.limits_all_groups:
        comparison.rate_fraction = context.rate_fraction
    return await drive(comparison.run(), context.transport)


def _require_comparable(routing: Routing, settings: VerifySettings) -> None:
    if routing.topology.storage_replicas < 2:
        raise InvalidRequest("the groups of this cluster have one replica each: there is nothing to compare")
    nodes = [node for group in range(routing.topology.storage_groups) for node in routing.storage_nodes(group)]
    if settings.trusted not in (None, *nodes):
        raise InvalidRequest(f"{settings.trusted!r} is no storage node of this cluster: name one such as {nodes[0]}")


Reports = dict[int, DigestReport]
"""The reports on one timeline, by replica."""


@dataclass
class _Comparison:
    """The comparison of some buckets, in whichever groups have them. `live`: the replicas that respond."""

    routing: Routing
    settings: VerifySettings
    table: bytes | None
    with_repair: bool
    progress: Callable[[VerifyProgress], None]
    buckets: Sequence[int]

    def __post_init__(self) -> None:
        topology = self.routing.topology
        self.rate_fraction: Callable[[], float] = lambda: 1.0
        self.report = VerifyReport(buckets=len(self.buckets))
        self.group = 0
        self.live: list[int] = []
        self.at = b""  # position of the comparison: a timeline key, or a prefix of one
        self.left = BucketSet.of(self.buckets, topology.buckets).mask  # buckets that are still to be compared
        self.served = self.left  # buckets that all live replicas have served since the comparison of the group began
        self.rebalancing = topology.rebalancing  # the latest state that any replica has reported
        self.first: dict[int, Rebalancing | None] = {}  # states of the replicas when the comparison of the group began
        self.comparison = Comparison()  # of the current page
        self.given_up: set[int] = set()  # groups with too few live replicas

    def run(self) -> Script[VerifyReport]:
        topology = self.routing.topology
        began_s = yield Sleep(0)
        self.report.groups = topology.storage_groups
        idle = 0
        while idle < _IDLE_ROUNDS:
            before = int(self.left.sum())
            group = 0
            while group < self.report.groups:
                if group not in self.given_up:
                    yield from self._compare_group(group)
                group += 1
            if not any(len(self._wanted(group)) for group in range(self.report.groups) if group not in self.given_up):
                break
            idle = idle + 1 if int(self.left.sum()) == before else 0
            yield Sleep(self.settings.pause_max_s if idle else 0)
        self.report.seconds = (yield Sleep(0)) - began_s
        return self.report

    def _wanted(self, group: int) -> list[int]:
        """Return the buckets of a group that are still to be compared, as far as known."""
        return list(BucketSet(served_between(self.routing, group, self.rebalancing, self.rebalancing) & self.left))

    def _update_served(self) -> Script[None]:
        """Ask the live replicas how far a rebalancing is, and update `served`."""
        live = {self._node(replica): replica for replica in self.live}
        timeouts = Timeouts(min(_BOOT_IDS_S, self.settings.call_timeout_s))
        answers, _ = yield from Query(AskBootIds(), BootIds, timeouts).ask_all(live)
        self.served = np.ones_like(self.left)
        for node, answer in answers.items():
            last = answer.rebalancing
            if last is not None and (self.rebalancing is None or last.version > self.rebalancing.version):
                self.rebalancing = last
                self.report.groups = max(self.report.groups, last.high)
            self.served &= served_between(self.routing, self.group, self.first.setdefault(live[node], last), last)

    def _compare_group(self, group: int) -> Script[None]:
        self.group = group
        self.live = list(range(self.routing.topology.storage_replicas))
        self.first = {}
        if not self._wanted(group):
            return
        yield from self._update_served()
        self._go_to_wanted(0)
        while self.at < _END:
            began_s = yield Sleep(0)
            cursor = self.at if len(self.at) > 4 else b""
            pages = yield from self._ask_all(AskDigests(bucket_of(self.at), cursor, table=self.table or b""))
            if len(pages) < 2:
                self.given_up.add(group)
                break
            end = min(_end_of(page) for page in pages.values())
            yield from self._update_served()
            reports = self._reports_until(pages, end)
            yield from self._compare(reports)
            last = bucket_of(end) if end < _END else len(self.left)
            self.left[bucket_of(self.at) : last] &= ~self.served[bucket_of(self.at) : last]
            self.at = end
            if end < _END and not (self.left[last] and self.served[last]):
                self._go_to_wanted(last)
            self._report_progress()
            spent_s = (yield Sleep(0)) - began_s
            yield Sleep(max(0.0, len(reports) / (self.settings.timelines_per_s * self.rate_fraction()) - spent_s))
        self._report_progress()

    def _go_to_wanted(self, bucket: int) -> None:
        """Continue at the first bucket, from `bucket` on, that is still to be compared."""
        following = np.flatnonzero(self.left[bucket:] & self.served[bucket:])
        self.at = bucket_prefix(bucket + int(following[0])) if len(following) else _END

    def _report_progress(self) -> None:
        found = self.report.differing + self.report.behind + self.report.undecided
        self.report.buckets_done = self.report.buckets - int(self.left.sum())
        self.progress(VerifyProgress(self.report.buckets_done, self.report.buckets, self.report.timelines, found))

    # ---- queries

    def _node(self, replica: int) -> str:
        return self.routing.topology.storage_node(self.group, replica)

    def _ask_all(self, message: AskDigests) -> Script[dict[int, Digests]]:
        """Return responses by replica. A replica that fails for a while is left out for the rest of the group.

        Return none if a timeline that is asked for by name is moving to another group.
        """
        found: dict[int, Digests] = {}
        waited_s, backoff = 0.0, Backoff(0.1, self.settings.pause_max_s)
        timeout_s, ping_s = self.settings.call_timeout_s, self.settings.call_timeout_s / 2
        while waiting := [replica for replica in self.live if replica not in found]:
            answers = yield [Call(self._node(r), message, timeout_s, ping_s, ping_s) for r in waiting]
            if any(isinstance(answer, CallFailed) and answer.alive for answer in answers):
                timeout_s *= 2  # the digest of a timeline takes as long as reading all of it
            reasons: dict[int, str] = {}
            for replica, answer in zip(waiting, answers, strict=True):
                if reason := self._unusable_reason(message, answer):
                    reasons[replica] = reason
                else:
                    found[replica] = answer
            if reasons and message.timelines:
                yield from self._update_served()
                if not all(self.served[bucket_of(name)] for name in message.timelines):
                    return {}
            if reasons and waited_s >= self.settings.max_wait_s:
                for replica, reason in reasons.items():
                    self._leave_out(replica, reason)
            elif reasons:
                yield Sleep(pause_s := backoff.next_s())
                waited_s += pause_s
        return found

    def _unusable_reason(self, message: AskDigests, answer: Message | CallFailed) -> str:
        """Return why a response can't be used; "" if it can."""
        if not isinstance(answer, Digests):
            return reason_of(answer)
        count = len(answer.timelines)
        if not len(answer.versions) == len(answer.systems) == 8 * count or len(answer.digests) != DIGEST_BYTES * count:
            return "its response has columns of different lengths"
        if message.timelines:
            return "" if count else "its response lacks the requested timelines"
        return "" if _end_of(answer) > self.at else "its pages make no progress"

    def _leave_out(self, replica: int, reason: str) -> None:
        self.live.remove(replica)
        bucket = bucket_of(self.at)
        self.report.not_compared.append(NotCompared(self.group, replica, self._node(replica), bucket, reason))

    def _ask_by_name(self, at: Mapping[bytes, int]) -> Script[dict[bytes, Reports]]:
        """Return the replicas' reports on single timelines, at the versions that `at` gives (-1: the present one)."""
        found: dict[bytes, Reports] = {name: {} for name in at}
        for chunk in _chunks(sorted(at), self.settings.by_name):
            names, answers = chunk, dict[int, Digests]()
            while not answers and self.live and (names := self._still_here(names)):
                answers = yield from self._ask_all(self.comparison.request(names, [at[name] for name in names]))
            for replica, answer in answers.items():
                for name, reported in reports_in(answer).items():
                    if name in found:
                        found[name][replica] = reported
        return found

    def _still_here(self, names: Sequence[bytes]) -> list[bytes]:
        """Return the timelines that have not moved to another group."""
        return [name for name in names if self.served[bucket_of(name)]]

    def _reports_until(self, pages: Mapping[int, Digests], end: bytes) -> dict[bytes, Reports]:
        """Return the wanted timelines of the pages up to `end`, with each replica's report on them."""
        found: dict[bytes, Reports] = {}
        for replica, page in pages.items():
            for name, reported in reports_in(page).items():
                bucket = bucket_of(name)
                if not (self.left[bucket] and self.served[bucket]):
                    continue
                if self.at <= name < end and (self.table is None or main_table(split_timeline(name)[1]) == self.table):
                    found.setdefault(name, {})[replica] = reported
        return found

    # ---- comparing

    def _compare(self, reports: dict[bytes, Reports]) -> Script[None]:
        """Compare the timelines of a page, repair if requested, and count."""
        self.comparison = Comparison()
        differences = yield from self._judge(reports)
        for replica in self.live:
            if self._node(replica) == self.settings.trusted:
                differences = [trusting(difference, replica) for difference in differences]
        compared = len(self._still_here(list(reports)))
        self.report.timelines += compared
        self.report.equal += compared - len(differences)
        if self.with_repair:
            yield from self._repair(differences)
        for difference in differences:
            if difference.mended:
                self.report.mended += 1
                self.report.equal += 1
            elif difference.kind == DIFFERS:
                self.report.differing += 1
            elif difference.kind == BEHIND:
                self.report.behind += 1
            else:
                self.report.undecided += 1
            if len(self.report.differences) < self.settings.named:
                self.report.differences.append(difference)

    def _judge(self, reports: dict[bytes, Reports]) -> Script[list[Difference]]:
        """Return the differences among timelines, after as many rounds of requests as necessary."""
        last = dict(reports)
        target = {name: max((a.version for a in answers.values()), default=0) for name, answers in reports.items()}
        differences: dict[bytes, Difference] = {}
        undecided = self._record_verdicts(reports, last, target, differences)
        backoff = Backoff(self.settings.pause_s, self.settings.pause_max_s)
        for _ in range(self.settings.rounds):
            if not undecided or len(self.live) < 2:
                break
            yield Sleep(backoff.next_s())
            past = yield from self._ask_by_name({name: target[name] for name in undecided})
            gone = {name for name in undecided if _is_gone(past[name], last[name], target[name])}
            undecided = self._still_here(self._record_verdicts(past, last, target, differences))
            present = yield from self._ask_by_name(dict.fromkeys(undecided, -1))
            undecided = self._still_here(self._record_verdicts(present, last, target, differences))
            for name in gone.intersection(undecided):
                target[name] = max([target[name], *(answer.version for answer in present[name].values())])
        replicas = self.routing.topology.storage_replicas
        for name in undecided:
            differences[name] = conclusion(self.group, name, last[name], target[name], replicas)
        return [differences[name] for name in self._still_here(sorted(differences))]

    def _record_verdicts(
        self,
        reports: Mapping[bytes, Reports],
        last: dict[bytes, Reports],
        target: Mapping[bytes, int],
        differences: dict[bytes, Difference],
    ) -> list[bytes]:
        """Record differences, and the `last` reports on the rest. Return the timelines that are still undecided."""
        undecided = []
        for name, answers in reports.items():
            found = self.comparison.judge(name, answers, len(self.live))
            if found == EQUAL and next(iter(answers.values())).version >= target[name]:
                continue
            if found == DIFFERS:
                replicas = self.routing.topology.storage_replicas
                differences[name] = conclusion(self.group, name, answers, 0, replicas)
                continue
            last[name] = {r: a for r, a in {**last.get(name, {}), **answers}.items() if r in self.live}
            undecided.append(name)
        return undecided

    # ---- repairing

    def _repair(self, differences: Sequence[Difference]) -> Script[None]:
        """Have the outliers replace their state, and record which timelines are equal afterwards."""
        repairable = {d.timeline: d for d in differences if d.outliers}
        if wrong := [name for name, difference in repairable.items() if difference.kind == DIFFERS]:
            yield from bar_from_caches(
                self.routing.topology, wrong, self.report.stale_caches, self.settings.call_timeout_s
            )
        ends_s = (yield Sleep(0)) + self.settings.repair_wait_s
        now_s, backoff = 0.0, Backoff(self.settings.pause_s, self.settings.pause_max_s)
        while now_s < ends_s and len(self.live) >= 2:
            waiting = [d for d in repairable.values() if not d.mended]
            if not waiting:
                return
            # Requested again each time: a state that arrived for an outdated version was useless.
            yield from self._request_repairs(waiting)
            now_s = yield Sleep(backoff.next_s())
            reports = yield from self._ask_by_name({d.timeline: -1 for d in waiting})
            unequal = {difference.timeline for difference in (yield from self._judge(reports))}
            for difference in waiting:
                difference.mended = difference.timeline not in unequal and bool(self._still_here([difference.timeline]))

    def _request_repairs(self, differences: Sequence[Difference]) -> Script[None]:
        orders: dict[tuple[int, int], list[bytes]] = {}
        for difference in differences:
            for outlier in difference.outliers:
                orders.setdefault((outlier, difference.source), []).append(difference.timeline)
        for (outlier, source), names in orders.items():
            for chunk in _chunks(names, self.settings.by_name):
                query = Query(RepairTimelines(chunk, source), Pong, Timeouts(self.settings.call_timeout_s))
                if not isinstance((yield from outcome_of(query.ask(self._node(outlier)))), Pong):
                    return  # it failed: what is left shows in the comparison that follows


def bar_from_caches(
    topology: Topology, timelines: list[bytes], stale: dict[str, str], timeout_s: float
) -> Script[None]:
    """See `cache/repaired_timelines.py`. All groups are told, since pages stay when their bucket moves.

    `stale`: the nodes that have failed so far, with the reason; it gets those that fail now.
    """
    nodes = [node for node in in_tiers(topology.node_names(), "cache") if node not in stale]
    _, reasons = yield from Query(BarTimelines(timelines), Pong, Timeouts(timeout_s)).ask_all(nodes)
    stale |= reasons


def _is_gone(past: Reports, before: Reports, target: int) -> bool:
    """Return whether a replica that had reached the target can no longer report it, so a later one is needed."""
    return any(not reported.known and r in before and before[r].version >= target for r, reported in past.items())


def _end_of(page: Digests) -> bytes:
    """Return the least key that a page does not cover."""
    if page.next_bucket < 0:
        return _END
    return page.next_cursor or bucket_prefix(page.next_bucket)


def _chunks(names: Sequence[bytes], size: int) -> Iterator[list[bytes]]:
    for start in range(0, len(names), size):
        yield list(names[start : start + size])
