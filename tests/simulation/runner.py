"""Executes a plan and returns the violations."""

from __future__ import annotations

import gc
import logging
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest
from timetier.cluster.access.catalog import table_changes
from timetier.cluster.api.client.watches import subscriptions
from timetier.cluster.infra.transports import base as transports
from timetier.cluster.model.keys import split_item_key, timeline_key
from timetier.cluster.model.messages import Failure, failure
from timetier.cluster.model.placement.cold_rebalancing import paused
from timetier.cluster.nodes.cold import disk_lanes
from timetier.cluster.nodes.replica.state.journal import Journal
from timetier.cluster.nodes.replica.state.rows import log_key
from timetier.cluster.nodes.storage import context, life_cycle
from timetier.cluster.operations.backup.archive.leases import Lease
from timetier.cluster.operations.backup.take.order import BackupOrder
from timetier.cluster.operations.scaling.placement_log import resumed

from .checks.consumer_copies import KEPT_TOO_LONG, still_kept
from .checks.expiry import EXPIRED_WRITE
from .checks.independence import check_independence, check_sinks_go_on
from .checks.objects import ONE_OWNER
from .checks.old_entries import at_work, hidden_rows, leftovers
from .checks.refusals import check_refusals
from .checks.truth import History
from .checks.unforeseen import UNFORESEEN, check_of, is_slip
from .environment import earlier_release
from .environment.loop import Stuck
from .faults import Faults
from .histories.history import Expire, Operation, Write, key_of, text_of
from .histories.linearizability import check_history, linearizable
from .histories.specification import NEVER, Row, State
from .mixed_world import MixedWorld
from .plan import BUCKETS, LONG_KEEP_S, TABLE, Plan, stream
from .restored_world import RestoredWorld
from .trace import TraceLog
from .workloads.consumers import IN_ORDER, create_group, tighten_consumers
from .workloads.large_values import LargeValueUsers, shrink_parts
from .workloads.loss_operator import LossOperator
from .workloads.scanner import tighten_scans
from .workloads.twin import contest
from .workloads.watchers import tighten
from .workloads.workload import Workload
from .world import World

CHECK_EFFORT = 1_000_000  # configurations examined per timeline before the checker gives up on it
MAX_VIOLATIONS = 5  # per run; later ones are mostly consequences of the first
START_S = 30.0
WORK_S = 90.0
SETTLE_S = 60.0
AUDIT_S = 60.0
HEAL_S = 25.0
CATCH_UP_S = 30.0  # until watchers have caught up after the last fault
AWAY_US = 3 * 86_400_000_000  # for which workers stay away
KEPT_S = 20.0  # until the changes have gone that were kept for a second; clocks differ by up to ten
NEWS_S = 0.5  # until all nodes know a new topology
LAST_SINKS = 6
COMPARE_DAYS = 7  # the schedule on which the sink compares an object store with the links
ACCEPTED = "an accepted loss leaves all working"
CONTESTED = (ONE_OWNER, UNFORESEEN, "everything completes")
LAST_DATASETS = 60  # even at rest the network loses frames, and a dataset takes a hundred calls


@dataclass
class Violation:
    """A guarantee that was violated. `check`: the check that has failed; "" for a crash or an interrupted run."""

    guarantee: str
    how: str
    at_s: float
    check: str = ""

    def __str__(self) -> str:
        return f"{self.guarantee}: {self.how} (at {self.at_s:.3f} s)"


@dataclass
class Outcome:
    """The results of one run. `digest`: hash of all its events; `lines`: the log, if requested.

    `plans`: the kind of its plan, in a campaign.
    """

    seed: int
    plans: str = ""
    violations: list[Violation] = field(default_factory=list)
    undecided: int = 0
    digest: str = ""
    steps: int = 0
    events: int = 0
    frames: int = 0
    operations: int = 0
    refused: int = 0
    unknown: int = 0
    faults: int = 0
    crashes: int = 0
    blocks: int = 0
    checked_pages: int = 0
    checked_evictions: int = 0
    checked_answers: int = 0
    checked_versions: int = 0
    checked_warm_versions: int = 0
    checked_datasets: int = 0
    checked_dataset_rows: int = 0
    told_changes: int = 0
    told_restarts: int = 0
    virtual_s: float = 0.0
    seconds: float = 0.0
    cpu_s: float = 0.0
    counters: dict[str, int] = field(default_factory=dict)
    lines: list[str] = field(default_factory=list)


def run_plan(
    plan: Plan,
    *,
    verbose: bool = False,
    patch: Callable[[], None] | None = None,
    first_only: bool = False,
    only_check: str = "",
) -> Outcome:
    """Run a plan. `patch` is applied before the cluster is created, and is not reverted.

    `first_only`: end the run soon after its first violation. `only_check`: ignore all other checks, but no crash.
    """
    outcome = Outcome(plan.seed)
    began, cpu_began = time.perf_counter(), time.process_time()
    if patch is not None:
        patch()
    with _quiet(), pytest.MonkeyPatch.context() as patches, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "an item was appended")  # in the future, while all clocks are ahead
        _own_registries(patches)
        # It would follow the real clock. With a time after all writes, backups leave out as many ids as they can.
        patches.setattr(BackupOrder, "ids_since_us", 2_000_000_000 * 10**6)
        for module in (context, disk_lanes):
            patches.setattr(module, "cpu_wait_s", lambda: 0.0)  # of the real machine
        if plan.shape.follows:
            tighten(patches)
        if plan.shape.has_bad_blocks:  # so that several are repaired within a run
            patches.setattr(life_cycle, "REOPEN_S", 0.02)
            patches.setattr(life_cycle, "DAMAGED_FOR_S", 0.05)
        if plan.shape.has_large_values:
            shrink_parts(patches)
        patches.setattr(Lease, "_renew", lambda _lease: None)  # the thread of a killed backup would outlive the run
        if plan.shape.has_consumers:
            tighten_consumers(patches)
        elif plan.shape.has_indexer:
            patches.setattr(table_changes, "PAGE_TIMELINES", 2)
        else:  # nobody needs the journal's rows to get old, so they are trimmed within a run
            patches.setattr(Journal, "_old_enough", lambda journal: journal._last)
        if plan.shape.has_scanners:
            tighten_scans(patches, has_earlier=plan.shape.upgrades)
        if plan.shape.upgrades:
            patches.setattr(earlier_release.module("infra.transports.base"), "_begun", set())
            patches.setattr(
                earlier_release.module("nodes.replica.state.journal").Journal, "_old_enough", Journal._old_enough
            )
        run = _Run(plan, outcome, verbose, first_only, only_check)
        patches.setattr(transports, "failure", run.failure)
        run.go()
        del run  # `_quiet` collects it; the next run would freeze it
    outcome.seconds = time.perf_counter() - began
    outcome.cpu_s = time.process_time() - cpu_began
    return outcome


class _Run:
    def __init__(self, plan: Plan, outcome: Outcome, verbose: bool, first_only: bool, only_check: str) -> None:
        self.outcome = outcome
        self.first_only = first_only
        self.only_check = only_check
        self._is_over = False
        self._before_losses = 0  # number of the operations before an operator has accepted any
        self.plan = plan
        self.world = (MixedWorld if plan.shape.upgrades else World)(plan, self.report, verbose=verbose)
        self.workload = Workload(self.world)
        self.large_values = LargeValueUsers(self.world, self.workload.jobs)
        self.faults = Faults(self.world, self.workload)

    def report(self, guarantee: str, how: str) -> None:
        """Record a violation. One that an exception has caused is reported while that is handled."""
        for error in filter(is_slip, self.world.loop.errors_of_spawned()):  # a crashed client seems merely to hang
            self._record(UNFORESEEN, f"a task raised {error!r}", "")
        self._record(guarantee, how, check_of(guarantee, sys.exception()))

    def failure(self, error: BaseException) -> Failure:
        """Return the reply for a handler's error. Callers retry after it, which must not hide a crash."""
        if is_slip(error) or isinstance(error, AssertionError):
            self._record(UNFORESEEN, f"a handler raised {type(error).__name__}: {error}", check_of(UNFORESEEN, error))
        return failure(error)

    def _record(self, guarantee: str, how: str, check: str) -> None:
        if self._is_over:
            return  # from `finally` blocks of killed processes, which the garbage collector runs without a loop
        if self.only_check and check not in (self.only_check, ""):
            return
        if self.world.checks.objects.is_contested and guarantee not in CONTESTED:
            return  # the other cluster may own the prefix, and remove what this one links
        self.world.trace.note("VIOLATION", f"{guarantee}: {how}")
        if len(self.outcome.violations) < MAX_VIOLATIONS:
            self.outcome.violations.append(Violation(guarantee, how, self.world.loop.now, check))

    def go(self) -> None:
        """Run to the end, or to the first violation that makes continuing useless."""
        log = TraceLog(self.world.trace)
        log.on_unforeseen = partial(self.report, UNFORESEEN)
        logging.getLogger("timetier").addHandler(log)
        try:
            self._phases()
        except Stuck as error:
            self._record("everything completes", str(error), "")
        finally:
            logging.getLogger("timetier").removeHandler(log)
            self.world.close()
            self._figures()
            self._is_over = True

    def _phases(self) -> None:
        world, workload = self.world, self.workload
        world.start_all()
        if not world.loop.run(lambda: not world.unready(), START_S):
            self.report("everything completes", f"after {START_S:g} s: {world.unready()}{world.reasons()}")
            return
        world.trace.note("world", "all nodes serve")
        if self.plan.shape.cold_url:
            workload.jobs.claim("up")
            world.loop.run(lambda: not workload.jobs.running, START_S)
        if self.plan.shape.workers_stay_away:
            boot = world.new_boot("founder", stream(self.plan.seed, "founder"))
            world.loop.run(world.loop.spawn(boot, create_group(world, boot)).done, START_S)
            world.end_boot(boot)
        began = world.loop.now
        workload.begin()
        if self.plan.shape.has_large_values:
            self.large_values.begin()
        self.faults.begin()
        if not world.loop.run(lambda: self._given_up() or workload.done, WORK_S):
            self.report("everything completes", f"clients or sinks did not end within {WORK_S:g} s")
        rest_s = began + max([0.0, *(fault.at_s for fault in self.plan.faults)]) - world.loop.now
        if rest_s > 0:
            world.loop.run(self._given_up, rest_s + 0.001)
        if self.plan.shape.stays_down:
            world.loop.run(lambda: self._given_up() or workload.done, WORK_S)
            check_sinks_go_on(self.plan, workload.jobs.sink_reports, self.report)
        self.faults.end()
        served = [one for one in workload.history.operations if one.kind != EXPIRED_WRITE]
        world.slowness.ended(served, began)
        if self.plan.shape.group_down:
            check_independence(self.plan, served, self.faults.began_s, self.report)
        world.checks.objects.ended(served)
        if not self._given_up():
            self._settle()
        if self.first_only and self._given_up():
            return
        self._check_history()
        self._check_watchers()
        if self.plan.shape.contest and not self.outcome.violations:
            done = world.loop.spawn(world.new_boot("operator", stream(self.plan.seed, "operator")), contest(world))
            if not world.loop.run(done.done, WORK_S):
                self.report("everything completes", "two clusters that contest a prefix do not end")
            elif error := done.exception():
                raise error
        if self.plan.shape.restores and not self.outcome.violations and (taken := self.faults.backups.taken):
            RestoredWorld(world, stream(self.plan.seed, "restore").choice(taken)).run()

    def _given_up(self) -> bool:
        return len(self.outcome.violations) >= (1 if self.first_only else MAX_VIOLATIONS)

    def _settle(self) -> None:
        """Check that, without faults, everything comes to rest, is readable and is equal on all replicas."""
        world = self.world
        if not world.loop.run(lambda: self._given_up() or (self.workload.done and not world.unready()), SETTLE_S):
            left = world.unready() + world.reasons()
            self.report("everything completes", f"{SETTLE_S:g} s after the last fault: {left}")
            return
        if self.plan.shape.has_bad_blocks and not self._await_healing():
            return
        if self.plan.shape.grows:
            workload = self.workload
            workload.jobs.move_buckets("last mover", resumed)
            if not world.loop.run(lambda: self._given_up() or workload.done, SETTLE_S):
                self.report("everything completes", f"the last buckets do not move: {world.topology.rebalancing}")
                return
        if self.plan.shape.has_bad_blocks and not self._await_healing():  # of the buckets that were moving
            return
        if self.plan.shape.has_objects:
            self._await_store()
        if not self._finish_cold_moves() or not self._collect():
            return
        self._finish_consumers()
        if self.plan.seed % 2:  # while nobody has read or written since the faults
            self._check_flat()
        if self.plan.shape.has_large_values:
            self.large_values.audit()
            if not world.loop.run(lambda: self.workload.done, AUDIT_S):
                self.report("everything completes", "the last collection of parts does not end")
        audit = self.workload.audit(self.plan.shape.owners)
        if not world.loop.run(audit.done, AUDIT_S) or audit.exception() or not audit.result():
            why = audit.exception() if audit.done() else f"no end within {AUDIT_S:g} s"
            self.report("everything completes", f"writes or reads fail although all faults are over ({why})")
            return
        if not world.loop.run(lambda: not world.unsettled(), SETTLE_S):
            left = world.unsettled() + world.reasons()
            self.report("everything completes", f"{SETTLE_S:g} s after the last write: {left}")
            return
        world.checks.early_pages()
        world.checks.all_links()
        world.checks.replicas_are_equal()
        world.checks.all_with_state_have_meta_rows()
        world.checks.nothing_is_left_over()
        world.checks.expired_and_wiped_rows_are_gone(sunk=False)
        if not self._given_up() and any(fault.kind == "sink" for fault in self.plan.faults):
            self._read_dataset()
            self._sink_once_more()
            if self.plan.shape.has_objects and self.plan.seed % 2:
                self._purge()
        if not self.plan.seed % 2:
            self._check_flat()

    def _await_healing(self) -> bool:
        """Check that all timelines with two good copies heal, and are served. Return whether all are, in the end."""
        world, damage = self.world, self.world.bad_blocks
        heal_s = HEAL_S / 10 if self.plan.shape.spares_links else HEAL_S  # there a loss is the rule
        world.loop.run(lambda: not (damage.unhealed() or damage.has_lost() or world.unready()), heal_s)
        if not world.loop.run(lambda: self._given_up() or not (damage.unhealed() or world.unready()), SETTLE_S):
            self.report("damage heals", (damage.unhealed() or world.unready()) + world.reasons())
            return False
        if not (damage.has_lost() and damage.at_risk):
            return True
        world.counters["runs that end with lost timelines"] += 1
        if not self.plan.shape.grows and (spared := damage.spared_owners()):
            audit = self.workload.audit(spared)
            if not world.loop.run(audit.done, AUDIT_S) or audit.exception() or not audit.result():
                self.report("damage heals", "a lost timeline holds up others")
        return not self._given_up() and self._accept_losses()

    def _accept_losses(self) -> bool:
        """Have an operator accept what is lost. Return False if that is refused, or fails."""
        world = self.world
        self.workload.lag.end()  # its check knows no jumps
        self._before_losses = len(self.workload.history.operations)
        world.checks.accepted_losses.begin()
        operator = LossOperator(world, self.workload)
        operator.accept()
        if operator.report.refusal:
            world.counters["refused losses"] += 1
            if self.plan.shape.spares_links or world.counters["accepted timelines"]:
                self.report(ACCEPTED, f"neither links nor meta rows are lost, but: {operator.report.refusal}")
            return False
        if operator.left:
            self.report(ACCEPTED, f"the command leaves {operator.left}")
            return False
        for name in world.plan.shape.storage_nodes():
            if (service := world.nodes[name].service) is not None and (alarms := service.status()["quarantine"]):
                self.report(ACCEPTED, f"the command has succeeded, but {name} says: {alarms}")
        return not self._given_up()

    def _finish_consumers(self) -> None:
        """Check that one worker does all that the others have left. Then end it, so that the cluster comes to rest."""
        world, consumers = self.world, self.workload.consumers
        if consumers is None:
            return
        if self.plan.shape.workers_stay_away:
            self.workload.jobs.run_sink("sink-before-workers")
            world.loop.run(lambda: self._given_up() or self.workload.done, SETTLE_S)
            world.machine_skew_us = [skew_us + AWAY_US for skew_us in world.machine_skew_us]
            world.loop.run(self._given_up, 4 * NEWS_S)
        consumers.calm_down()
        if not world.loop.run(lambda: self._given_up() or not consumers.behind(), CATCH_UP_S):
            self.report(IN_ORDER, consumers.behind())
        consumers.end()
        self.workload.lag.end()
        boot = world.new_boot("auditor", stream(self.plan.seed, "after consumers"))
        world.loop.run(world.loop.spawn(boot, consumers.settle(boot)).done, AUDIT_S)
        if self.plan.shape.changes_for_s:
            for _ in range(int(KEPT_S / NEWS_S)):
                if self._given_up() or not still_kept(world):
                    return
                world.loop.run(self._given_up, NEWS_S)
            self.report(KEPT_TOO_LONG, f"{still_kept(world)} keeps some {KEPT_S:g} s after the last write")

    def _check_flat(self) -> None:
        """Check that old log entries go by themselves; where they don't get old, that a purge deletes hidden rows."""
        world = self.world
        names = [name for name, node in world.nodes.items() if node.tier == "storage"]
        if self._given_up():
            return
        if self.plan.shape.log_keep_s < LONG_KEEP_S:
            for _ in range(int(SETTLE_S / NEWS_S)):
                world.loop.run(self._given_up, NEWS_S)
                if not (left := next(filter(None, (at_work(world, name) for name in names)), "")):
                    left = next(filter(None, (leftovers(world, name) for name in names)), "")
                if not left or self._given_up():
                    return
            self.report("the log goes with the items", f"{SETTLE_S:g} s after the last write: {left}")
        elif not world.unsettled():
            boots = {name: found[0] for name in names if (found := world.replica(name))}
            unknown = self._next_entries_unknown_to_a_replica()
            tickets = {name: replica.begin_purge() for name, replica in boots.items()}

            def asked() -> list[str]:
                """A ticket is of one boot, and that may end: a purge reads rows that may be damaged."""
                return [name for name, boot in boots.items() if (now := world.replica(name)) and now[0] is boot]

            rebalancing = world.topology.rebalancing
            if rebalancing is not None and rebalancing.version and not rebalancing.done:
                return
            if not world.loop.run(lambda: all(boots[name].has_purged(tickets[name]) for name in asked()), SETTLE_S):
                self.report("everything completes", "a purge does not end")
            elif any(entry in world.checks.truth.timelines[key].entries for key, entry in unknown):
                # A peer's purge has completed an unacknowledged write, after this replica's purge had begun.
                world.loop.run(lambda: not world.unsettled(), SETTLE_S)
                self._check_flat()
            elif left := next(filter(None, (hidden_rows(world, name) for name in asked())), ""):
                self.report("a purge leaves no hidden value", left)

    def _next_entries_unknown_to_a_replica(self) -> list[tuple[bytes, int]]:
        """Return each timeline with its next entry, unless all its replicas have accepted that entry."""
        world = self.world
        unknown = []
        for key, history in world.checks.truth.timelines.items():
            entry, replicas = max(history.entries, default=0) + 1, filter(None, map(world.replica, world.voters(key)))
            if not all(engine.peek(log_key(key, entry)) for _, engine in replicas):
                unknown.append((key, entry))
        return unknown

    def _await_store(self) -> None:
        """Wait until late requests have taken effect, and the nodes try the store again."""
        loop = self.world.loop
        loop.run(self._given_up, NEWS_S)
        loop.run(lambda: not self.world.objects.in_flight, SETTLE_S)
        loop.run(self._given_up, max([NEWS_S, *(fault.lasts_s / 2 for fault in self.plan.faults)]))

    def _purge(self) -> None:
        """Check that a purge succeeds at rest; `checks/erasure.py` looks at what it leaves."""
        jobs = self.workload.jobs
        jobs.run_sink("purge-at-rest", purge=True)
        if not self.world.loop.run(lambda: self._given_up() or self.workload.done, AUDIT_S):
            self.report("everything completes", "a purge at rest does not end")
        elif not self._given_up() and not jobs.sink_reports[-1].purged:
            self.report("everything completes", f"a purge at rest fails: {jobs.sink_reports[-1].errors}")

    def _finish_cold_moves(self) -> bool:
        """Move the last blocks between cold groups. Return whether all are where they belong."""
        world, workload = self.world, self.workload
        world.change_cold(lambda last: paused(last, False))
        for number in range(LAST_SINKS):
            rebalancing = world.topology.cold_rebalancing
            if rebalancing is None or not rebalancing.is_under_way:
                return True
            world.checks.sinks.grace_s = 0.0
            workload.jobs.move_blocks(f"last-block-mover-{number}")
            if not world.loop.run(lambda: self._given_up() or workload.done, SETTLE_S) or self._given_up():
                break
            world.loop.run(self._given_up, NEWS_S)
        self.report("everything completes", f"the last blocks do not move: {world.topology.cold_rebalancing}")
        return False

    def _read_dataset(self) -> None:
        """Check that at rest a cold dataset can be read, and has exactly the live items that have sunk."""
        world, workload = self.world, self.workload
        known = world.checks.datasets.checked
        workload.jobs.take_dataset("dataset-at-rest", attempts=LAST_DATASETS)
        if not world.loop.run(lambda: self._given_up() or workload.done, AUDIT_S):
            self.report("everything completes", "a cold dataset at rest does not end")
        elif world.checks.datasets.checked == known:
            self.report("everything completes", "a cold dataset can't be read although all faults are over")

    def _sink_once_more(self) -> None:
        """Run the sink after all replicas have finished their maintenance; then no block may hold wiped rows."""
        world, workload = self.world, self.workload
        workload.jobs.run_sink("sink-at-rest")
        if not world.loop.run(lambda: self._given_up() or workload.done, AUDIT_S):
            self.report("everything completes", "a sink at rest does not end")
            return
        report = workload.jobs.sink_reports[-1]
        sunk = not (report.errors or report.skipped_timelines or report.fenced_buckets)
        if not world.loop.run(lambda: not world.unsettled(), SETTLE_S):
            return  # replicas may not know its last entry until the next read or write
        world.checks.expired_and_wiped_rows_are_gone(sunk=sunk)

    def _collect(self) -> bool:
        """Run the sink until a run has no errors, which removes leftovers of crashed runs.

        Return whether all runs ended.
        """
        world, workload = self.world, self.workload
        if not any(fault.kind == "sink" for fault in self.plan.faults):
            return True
        world.checks.sinks.grace_s = 0.0
        for number in range(LAST_SINKS):
            workload.jobs.run_sink(f"sink-last-{number}", days_on=(COMPARE_DAYS + 1) * self.plan.shape.has_objects)
            if not world.loop.run(lambda: self._given_up() or workload.done, AUDIT_S):
                self.report("everything completes", "a sink after all faults does not end")
                return False
            if self._given_up():
                return False
            if number and not workload.jobs.sink_reports[-1].errors:
                break
        else:
            if self.plan.shape.has_objects:  # no fault damages them
                self.report("everything completes", f"the sink fails at rest: {workload.jobs.sink_reports[-1].errors}")
            return True  # files damaged by faults can't be checked
        world.checks.sinks.no_garbage()
        return True

    def _check_watchers(self) -> None:
        """Check that watchers learn of the last change."""
        watchers = self.workload.watchers
        told = self.world.loop.run(lambda: not any(one.behind() for one in watchers), CATCH_UP_S)
        if not told and not self._given_up():
            self.report("everything completes", "; ".join(one.behind() for one in watchers))
        for watcher in watchers:
            watcher.end()

    def _check_history(self) -> None:
        self.workload.place_appends()
        operations = self.workload.history.operations
        check_refusals(operations, self.world.checks.truth, self.report)
        later = operations[self._before_losses :]
        for owner in self.plan.shape.owners:
            history = self.world.checks.truth.of(timeline_key(TABLE.encode(), owner.encode(), BUCKETS))
            if history.jump_to:
                its = [one for one in later if one.timeline == owner]
                operations = [one for one in operations if one not in its]
                its = self._still_possible(owner, history) + its
                if linearizable(its, start=self._state_after_loss(owner, history), effort=CHECK_EFFORT) is False:
                    self.report("linearizable", f"timeline {owner}, after its loss was accepted: {its}")
        report = check_history(operations, effort=CHECK_EFFORT)
        self.outcome.undecided = len(report.undecided)
        for violation in report.violations:
            self.report("linearizable", f"timeline {violation.timeline}\n{violation.witness}")

    def _still_possible(self, owner: str, history: History) -> list[Operation]:
        """Return the writes of unknown outcome from before a loss that may be applied after it."""
        values = {version: set(map(text_of, filter(None, entry.values))) for version, entry in history.entries.items()}
        later = {value for version, its in values.items() if version > history.jump_to for value in its}
        remembered = values.keys() - history.forgotten
        applied = {value for version in remembered if version < history.jump_to for value in values[version]}
        # A value that a reader has seen would date its write, although it is only from the state after the loss.
        applied |= {text_of(row.value) for row in history.items(history.jump_to).values()} - later
        return [
            one
            for one in self.workload.history.operations[: self._before_losses]
            if one.timeline == owner and one.is_unknown and isinstance(one.arguments, Write)
            if applied.isdisjoint(mutation.value for mutation in one.arguments.mutations)
        ]

    def _state_after_loss(self, owner: str, history: History) -> State:
        earlier = self.workload.history.operations[: self._before_losses]
        steps = [one.arguments for one in earlier if one.timeline == owner]
        horizon = max((step.before for step in steps if isinstance(step, Expire)), default=-NEVER)
        items = sorted(history.items(history.jump_to).items())
        rows = (Row(key_of(*split_item_key(key)), text_of(row.value), row.version) for key, row in items)
        return State(history.jump_to, rows=tuple(row for row in rows if row.key[0] >= horizon), horizon=horizon)

    def _figures(self) -> None:
        world, outcome = self.world, self.outcome
        operations = self.workload.history.operations
        outcome.digest = world.trace.digest()
        outcome.steps = world.loop.steps
        outcome.events = world.trace.events
        outcome.frames = world.network.frames
        outcome.operations = len(operations) + self.large_values.calls
        outcome.refused = sum(type(one.result).__name__ == "Refused" for one in operations)
        outcome.unknown = sum(one.is_unknown for one in operations)
        outcome.faults = len(self.plan.faults)
        outcome.crashes = sum(node.boots - 1 for node in world.nodes.values())
        outcome.blocks = sum(report.blocks for report in self.workload.jobs.sink_reports)
        outcome.checked_pages = world.checks.checked_pages
        outcome.checked_evictions = world.checks.checked_evictions
        outcome.checked_answers = world.checks.checked_answers
        outcome.checked_versions = world.checks.versions.answers
        outcome.checked_warm_versions = world.checks.versions.finds
        outcome.checked_datasets = world.checks.datasets.checked
        outcome.checked_dataset_rows = world.checks.datasets.checked_rows
        told: list[Any] = [*self.workload.watchers, *filter(None, [self.workload.consumers])]
        outcome.told_changes = sum(one.changes for one in told)
        outcome.told_restarts = sum(one.restarts for one in told)
        outcome.virtual_s = world.loop.now
        outcome.counters = dict(world.counters)
        outcome.lines = list(world.trace.lines)


def _own_registries(patches: pytest.MonkeyPatch) -> None:
    """Replace the process's registries of calls and watches for one run.

    Those of crashed boots never end, and each of them would keep the whole simulated cluster in memory.
    """
    patches.setattr(transports, "_begun", set())
    patches.setattr(subscriptions, "_subscriptions_by_store", {})


@contextmanager
def _quiet() -> Iterator[None]:
    """Disable garbage collection of dead boots during a run, and suppress the errors that they cause."""
    collects, hook = gc.isenabled(), sys.unraisablehook
    logger = logging.getLogger("timetier")
    propagates, level = logger.propagate, logger.level
    logger.propagate = False
    logger.setLevel(logging.INFO)
    sys.unraisablehook = _ignore
    gc.freeze()  # excludes existing objects from each collection
    silent = logging.NullHandler()
    logger.addHandler(silent)
    gc.disable()
    try:
        yield
    finally:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # from coroutines that were never started because their boot ended
            gc.collect()
            gc.collect()  # what `finally` blocks of those boots have revived; the next run would freeze it
        logger.removeHandler(silent)
        sys.unraisablehook = hook
        logger.propagate = propagates
        logger.setLevel(level)
        if collects:
            gc.enable()


def _ignore(_: Any) -> None:
    """Ignore the errors of crashed boots' coroutines when they are collected."""
