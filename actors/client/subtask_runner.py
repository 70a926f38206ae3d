"""Does the subtasks of a job as Ray tasks, each on the machine of one of its nodes (`scripting/subtasks.py`).

A machine has room for a few tasks of a job at a time, and the others wait here. They reserve no processors: the nodes
may have taken them all, and Ray's autoscaler must not add a machine without data for them. A subtask that no task can
do, or whose task hangs, is done by the job itself, which says so.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import pickle
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import ray

from ...cluster.base.node_names import is_node, tier_of
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.infra.scripting.subtasks import Connection, Runner, Subtask, TaskLost
from ...cluster.version import __version__
from ..runtime.blocking_calls import in_thread
from ..runtime.environments import pin_options
from ..runtime.ray_internals import named_actors, with_backpressure
from ..runtime.ray_nodes import preferring
from .share_worker import (
    BEGAN,
    ENDED,
    FAILED,
    OUTPUT,
    PROGRESS,
    REFUSED,
    STUCK,
    WARNING,
    Connect,
    Order,
    TaskMessage,
    do_share,
)

T = TypeVar("T")

ATTEMPTS = 3  # of a subtask whose task is killed; more would only feed a lack of memory
TASK_BYTES = 1 << 30  # of a machine's memory for each task: about what the sink takes at most
START_S = 120.0  # until a task that Ray does not start, or that hangs before it begins, is given up
SILENCE_S = 300.0  # likewise for one that has stopped, or hangs
NAMED_AFTER_S = 60.0  # the operator hears of one that hangs
_MOST_NOTES = 100
_LEAST_TASKS = 4  # on a machine with enough memory: they mostly wait for nodes and disks
_LONGEST_REPORT_INTERVAL_S = 60.0
_MESSAGES_AHEAD = 2
_CANCEL_S = 10.0
_OWN_WORKERS = {"TIMETIER_SHARE_WORKER": "1"}  # their priority stays low, so Ray must not use them for anything else

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Machine:
    """A machine with nodes. `subtasks`: those placed there that have not ended. `is_unfit`: it has refused or hung."""

    id: str
    address: str
    slots: int
    room: asyncio.Semaphore
    subtasks: int = 0
    is_unfit: bool = False


class _Refused(Exception):
    """No task has begun the subtask."""


class _Lost(Exception):
    """A task has ended without a result. `has_output`: the job has taken some of it."""

    def __init__(self, reason: str, *, has_output: bool) -> None:
        super().__init__(reason)
        self.has_output = has_output


class _Stuck(_Lost):
    """A task lives, but its subtask makes no headway. Another task on that machine would fare no better."""


def tasks_on(cpus: float, memory_bytes: float) -> int:
    """Return how many tasks of one job a machine runs at a time, given its resources in Ray.

    >>> tasks_on(2, 16 << 30), tasks_on(32, 16 << 30), tasks_on(0, 1 << 29)
    (4, 8, 1)
    """
    return max(1, min(max(_LEAST_TASKS, int(cpus) // 4), int(memory_bytes // TASK_BYTES)))


def report_interval_s(tasks: int) -> float:
    """Return how often each of so many tasks reports: the job's cost for that must not grow with them.

    >>> report_interval_s(1), report_interval_s(4), report_interval_s(1_000)
    (1.0, 4.0, 60.0)
    """
    return min(float(tasks), _LONGEST_REPORT_INTERVAL_S)


class TaskRunner(Runner):
    """The runner of a cluster in Ray. `python`: what its Router is pinned to. `note`: gets lines for the operator."""

    def __init__(self, connection: Connection, connect: Connect, python: str, note: Callable[[str], None]) -> None:
        super().__init__(connection)
        self._topology = connection.view.routing.topology
        self._connect = connect
        self._note = note
        self._noted: set[str] = set()
        self._machines: dict[str, _Machine] = {}
        self._homes: dict[str, str] = {}  # machine by node
        self._fractions = 0.0  # of the rate limits, that tasks have now
        self._environment = pin_options(python).get("runtime_env", {})
        self._environment["env_vars"] = self._environment.get("env_vars", {}) | _OWN_WORKERS

    async def _place(self, subtasks: Sequence[Subtask[T]]) -> list[Callable[[], Awaitable[T]]]:
        await self._find_machines()
        has_one_group = self._topology.storage_groups == self._topology.cold_groups == 1
        if has_one_group and len(set(self._homes.values())) == 1:  # as on a laptop: tasks would mostly add their starts
            return await super()._place(subtasks)
        return [partial(self._do, subtask, self._choose(subtask)) for subtask in subtasks]

    def _fraction_here(self) -> float:
        return max(1.0 - self._fractions, self._fraction_of_a_task())

    def _fraction_of_a_task(self) -> float:
        """It only grows as subtasks end, so the fractions of those that run never add up to more than 1."""
        return 1 / self._at_once()

    def _at_once(self) -> int:
        return max(1, self._at_work + sum(min(one.slots, one.subtasks) for one in self._machines.values()))

    # ------------------------------------------------------------ machines

    async def _find_machines(self) -> None:
        try:
            self._homes, nodes = await asyncio.wait_for(in_thread(_survey, self._topology.namespace), START_S)
        except Exception as error:  # Ray raises errors of many unrelated classes here
            self._homes = {}
            self._note_once("Ray", f"this command does all the work: Ray lists no machines ({root_cause(error)})")
            return
        for node in nodes:
            if node["NodeID"] not in self._machines:
                slots = tasks_on(node["Resources"].get("CPU", 0), node["Resources"].get("memory", 0))
                machine = _Machine(node["NodeID"], node["NodeManagerAddress"], slots, asyncio.Semaphore(slots))
                self._machines[machine.id] = machine

    def _choose(self, subtask: Subtask[Any]) -> _Machine | None:
        """Place a subtask on the least busy machine of its nodes, or else of any nodes: others may lack TimeTier."""
        homes = [self._homes[node] for node in subtask.beside if node in self._homes] or self._homes.values()
        machine = min(map(self._machines.__getitem__, homes), key=lambda one: one.subtasks / one.slots, default=None)
        if machine is not None:
            machine.subtasks += 1
        return machine

    def _note_once(self, subject: str, text: str, *, is_needed: bool = True) -> None:
        if subject not in self._noted and (is_needed or len(self._noted) < _MOST_NOTES):
            self._noted.add(subject)
            self._note(text)

    # ------------------------------------------------------------ one subtask

    async def _do(self, subtask: Subtask[T], machine: _Machine | None) -> T:
        attempt = 0
        while machine is not None:
            try:
                async with machine.room:
                    if machine.is_unfit:
                        break
                    return await self._in_task(subtask, machine, attempt)
            except _Refused as refused:
                text = f"tasks on {machine.address} can't do their share, so this command does it: {refused}"
                self._note_once(machine.id, text)
                machine.is_unfit = True
                attempt += 1
                break
            except _Lost as lost:
                attempt += 1
                text = f"the task `{subtask.name}` on {machine.address} was lost ({lost})"
                is_stuck = isinstance(lost, _Stuck)
                machine.is_unfit |= is_stuck
                if lost.has_output or (attempt == ATTEMPTS and not is_stuck):
                    raise TaskLost(text) from None
                if is_stuck:
                    self._note(f"{text}, so this command does the shares of that machine")
                    break
                self._note(f"{text}, and is repeated")
            finally:
                machine.subtasks -= 1
            await self._find_machines()
            machine = self._choose(subtask)
        return await self._here(subtask, attempt)()

    async def _in_task(self, subtask: Subtask[T], machine: _Machine, attempt: int) -> T:
        fraction, every_s = self._fraction_of_a_task(), report_interval_s(self._at_once())
        pickled = pickle.dumps((subtask.work, subtask.needs))
        cluster_id = self._topology.cluster_id
        order = Order(self._connect, cluster_id, pickled, attempt, fraction, self._delay_s(), every_s, __version__)
        options = {"name": f"timetier {subtask.name}", "runtime_env": self._environment, **preferring(machine.id, {})}

        def note(text: str) -> None:  # the tasks of a machine mostly have the same to say
            line = f"the task `{subtask.name}` on {machine.address}: {text}"
            self._note_once(f"{machine.id} {text}", line, is_needed=False)

        task = _Task(options, order, note)
        self._fractions += fraction
        try:
            return await task.result_for(subtask)
        finally:
            self._fractions -= fraction
            await task.end()


class _Task:
    """One attempt at a subtask. `note`: gets its warnings."""

    def __init__(self, options: dict[str, Any], order: Order, note: Callable[[str], None]) -> None:
        self._note = note
        self._name = options["name"]
        self._messages = _remote_subtask.options(**options).remote(order)
        self._has_ended = self._is_silent = False

    async def result_for(self, subtask: Subtask[T]) -> T:
        """Pass on progress and output, and return the result. Raises _Refused, _Lost, and the errors of the subtask."""
        seen: Counter[str] = Counter()
        while True:
            try:
                message = await self._next(SILENCE_S if seen else START_S)
            except ray.exceptions.RayError as error:
                self._has_ended = True
                was_killed = not isinstance(error, ray.exceptions.RayTaskError | ray.exceptions.RuntimeEnvSetupError)
                if seen[BEGAN] or (seen and was_killed):
                    raise _Lost(type(error).__name__, has_output=bool(seen[OUTPUT])) from None
                raise _Refused(root_cause(error)) from None
            except TimeoutError:
                self._is_silent = True
                if seen:
                    raise _Lost(f"it was silent for {SILENCE_S:.0f} s", has_output=bool(seen[OUTPUT])) from None
                raise _Refused(f"Ray has not started a task within {START_S:.0f} s") from None
            seen[message.kind] += 1
            self._has_ended = message.kind in (REFUSED, FAILED, ENDED)
            if message.kind == PROGRESS and message.value is not None:
                subtask.on_progress(message.value)
            elif message.kind == OUTPUT:
                await subtask.on_output(message.value)
            elif message.kind == WARNING:
                self._note(message.value)
            elif message.kind == STUCK:
                self._judge(message.value, seen)
            elif message.kind == REFUSED:
                raise _Refused(message.value)
            elif message.kind == FAILED:
                raise message.value
            elif message.kind == ENDED:
                taken = message.cpu_s, message.ray_cpu_s
                logger.info("the task `%s` has taken %.3f s of CPU, %.3f of them in Ray's threads", self._name, *taken)
                result: T = message.value
                return result

    def _judge(self, still_s: float, seen: Counter[str]) -> None:
        """Name a task that has made no headway for so long, and later raise _Stuck."""
        text = "it has made no progress for {:.0f} s, as on a drive that hangs"
        if still_s > (limit_s := SILENCE_S if seen[BEGAN] else START_S):
            self._is_silent = True
            raise _Stuck(text.format(limit_s), has_output=bool(seen[OUTPUT]))
        if still_s > NAMED_AFTER_S:
            self._note(text.format(NAMED_AFTER_S))

    async def end(self) -> None:
        """Cancel the task, unless it has ended, and give it time to remove its temporary files."""
        if self._has_ended:
            return
        with contextlib.suppress(ray.exceptions.RayError, TimeoutError):
            ray.cancel(self._messages, force=self._is_silent)
            async with asyncio.timeout(0 if self._is_silent else _CANCEL_S):
                await in_thread(partial(ray.wait, [self._messages.completed()], timeout=_CANCEL_S))

    async def _next(self, timeout_s: float) -> TaskMessage:
        def fetch() -> TaskMessage:
            if (reference := next(self._messages, None)) is None:
                raise ray.exceptions.WorkerCrashedError
            message: TaskMessage = ray.get(reference)
            return message

        return await asyncio.wait_for(in_thread(fetch), timeout_s)


_remote_subtask: Any = ray.remote(num_cpus=0, max_retries=0, **with_backpressure(_MESSAGES_AHEAD))(do_share)


def _survey(namespace: str) -> tuple[dict[str, str], list[dict[str, Any]]]:
    """Return the machine of each node with data that runs, and Ray's description of the live machines. Blocks."""
    list_nodes: Any = ray.nodes
    alive = {node["NodeID"]: node for node in list_nodes() if node["Alive"]}
    actors = [one for one in named_actors(namespace, "ALIVE") if is_node(one.name) and tier_of(one.name) != "cache"]
    return {one.name: one.worker.node_id for one in actors if one.worker.node_id in alive}, list(alive.values())
