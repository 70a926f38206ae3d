"""Keeps the Router's state on the machines of storage group 0, and recovers it from there.

`register.py` has the protocol. There is one *keeper* (a Paxos acceptor) for each replica of storage group 0. That group
exists for as long as the cluster, with the same replicas in the same places, so the keepers never change.
Without zones, nodes have no place, and all keepers are on the Router's machine.

- A change that others rely on is made by `commit`: on a draft, which becomes the state once a majority has it.
- Addresses, the progress of a move and the record of the sink change often, must not wait for a majority, and decide
  nothing. They are saved on the Router's disk, and copied together a moment later.
- The Router's own file may be old. Until a round has *confirmed* it, it serves only to start nodes and to find them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from ...cluster.base.node_names import node_name
from ...cluster.base.status.router import CopiesStatus
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.majority import majority_of
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import OutcomeUnknown, TimeTierError, Unavailable
from ...cluster.infra.folders.folder_identity import Refused
from ...cluster.model.config.model import Config, ZonesConfig
from ...cluster.model.config.placement import NodePlace, selector
from ...cluster.operations.router.state.file import Damaged, cluster_of
from ...cluster.operations.router.state.nodes import nodes_with_data
from ...cluster.operations.router.state.router_state import RouterState
from ..runtime.blocking_calls import in_thread
from ..runtime.store_trial import try_object_store
from .copy_files import Found, is_marked
from .machines import Machines
from .register import Answers, Copy, Kept, NoMajority, Read, Step, Write, is_quorum, newest, run_round

T = TypeVar("T")

ANSWER_S = 20.0  # time-out of each step; a slow machine needs that long to start an actor
COPY_AFTER_S = 1.0  # changes that need no majority are collected for this long
CHECK_S = 10.0  # interval of the check for keepers that lack the state
SURVEY_S = 2.0  # interval of the check for machines that have joined
_GRACE_S = 0.25  # how long to wait for the remaining keepers, once a quorum has answered
_LONG_GRACE_S = 3.0  # the same in the background, where no caller waits
_ROUNDS = 4  # attempts at one change, if another Router keeps using higher ballots

logger = logging.getLogger(__name__)


class Copies:
    """The copies of one Router's state. All methods run on its event loop. `machines`: None for those of Ray.

    `from_survivors`: a Router without a file takes any copy for it. Like an old file, that stays unconfirmed.
    """

    def __init__(self, data_dir: Path, machines: Machines | None = None, *, from_survivors: bool = False) -> None:
        self._from_survivors = from_survivors
        self.is_confirmed = False
        self.outdated_folders: dict[str, list[str]] = {}  # see `Machines.survey`
        self._data_dir = data_dir
        self._machines = machines or Machines(data_dir)
        self._state: RouterState
        self._wanted: Config | None = None
        self._id = secrets.randbits(62)
        self._number = 0  # of the highest ballot that was used or seen
        self._one_round = asyncio.Lock()
        self._is_behind = asyncio.Event()
        self._is_unsure = False  # some keepers may have a change that the state lacks
        self._calls: dict[tuple[str, str], asyncio.Future[Any]] = {}  # unanswered, by machine and keeper
        self._where: dict[str, str] = {}
        self._why: dict[str, str] = {}  # by keeper: why it did not answer the last request
        self._without_map: set[str] = set()
        self._current: list[str] = []
        self._alarm = ""

    def status(self) -> CopiesStatus:
        """Return which keepers had the current state at the last check, and the alarm."""
        return {"current": sorted(self._current), "alarm": self._alarm}

    # ------------------------------------------------------------ starting

    async def open(
        self, namespace: str, config: Config | None, machines: Sequence[NodePlace], ray_session: str
    ) -> RouterState:
        """Open the Router's state, recover it, or create that of a new cluster; see `RouterState.open`.

        Also raises Unavailable if machines that are needed can't be reached. The caller should then retry.
        """
        is_restarted = await in_thread(self._machines.is_router_restarted)
        self._wanted = None if is_restarted else config  # it may have been replaced since `timetier up` passed it
        try:
            state = RouterState.load(self._data_dir, namespace, ray_session)
        except Damaged as error:
            logger.warning("looking for a copy of the state: %s", error.message)
            state = self._recovered(await self._scan(config), namespace, ray_session)
            if state is None:
                raise
        if state is None:
            found = await self._scan(config)
            state = self._recovered(found, namespace, ray_session)
            if state is None:
                _check_is_new(found, self._data_dir, is_restarted)
                await _try_store_of_new_cluster(config)
                state = RouterState.open(self._data_dir, namespace, config, machines, ray_session)
        self._state = state
        state.store.on_save = self._is_behind.set
        try:
            await self.copy()
        except Unavailable as error:
            if not state.store.is_saved:
                if not self._from_survivors:
                    raise Unavailable(
                        f"the Router has lost its state, and can't recover it yet: {error.message}; if those machines "
                        "are lost for good, run `timetier up --from-survivors`"
                    ) from None
                state.store.install(state.store.draft(), state.store.ballot)
            logger.warning("%s", self._alarm)
        if (wanted := self._wanted) is not None and not state.settings.has_config(wanted):
            try:
                await self.commit(lambda draft: draft.settings.start_with(wanted, machines))
            except (Unavailable, OutcomeUnknown) as error:
                remedy = "to start with the stored one, run `timetier down`, then `timetier up` without --config"
                raise Unavailable(f"the configuration has changed ({remedy}): {error.message}") from None
        self._wanted = None
        return state

    async def _scan(self, config: Config | None) -> Found:
        """Search the machines for data. Raises Unavailable if no copy is found and some machine does not answer."""
        zones, own = None if config is None else config.zones, self._machines.own
        alive = await in_thread(self._machines.alive)
        asked = {own, *(machine for machine, labels in alive.items() if zones is None or zones.label in labels)}
        answers: dict[str, Found] = await self._gather(
            {machine: self._call(machine, "", "scan") for machine in asked},
            lambda answers: any(one.copies for one in answers.values()),
            _GRACE_S,
        )
        silent = {machine: self._why.pop(machine) for machine in asked - answers.keys()}
        copies = [copy for one in answers.values() for copy in one.copies]
        if silent and not copies:
            machine, why = min(silent.items())
            raise Unavailable(f"the Router has no state, and can't look for it on the Ray node {machine[:8]}: {why}")
        maps = [one for found in answers.values() for one in found.maps]
        return Found(copies, maps, sorted({node for found in answers.values() for node in found.nodes}))

    def _recovered(self, found: Found, namespace: str, ray_session: str) -> RouterState | None:
        """Return the newest state that was found, which names the keepers to ask; None if there is none."""
        clusters = sorted({cluster_of(copy) for copy in found.copies})
        if len(clusters) > 1:
            raise Refused(
                f"the Router has no state, and {self._data_dir} holds that of several clusters on the machines of this "
                f"Ray ({', '.join(clusters)}): stop Ray on the machines that don't belong here"
            )
        if not clusters:
            return None
        copy = max(found.copies, key=lambda copy: copy.ballot)
        return RouterState.recover(self._data_dir, namespace, copy, found.maps, ray_session)

    # ------------------------------------------------------------ changing

    async def commit(self, change: Callable[[RouterState], T]) -> T:
        """Apply `change` to a draft, and make that the state once a majority has it. Return its result.

        `change` may be called several times. Raises its errors, Unavailable, and OutcomeUnknown.
        """
        if not self.is_confirmed:
            await self.copy()
        async with self._turn():
            if not self._is_unsure:
                draft = self._state.draft()
                result = change(draft)
                if self._state.store.install_if_equal(draft.store):
                    return result
            return await self._change(change, _GRACE_S)

    async def copy(self, grace_s: float = _GRACE_S) -> None:
        """Bring the state and a majority of its copies up to date with each other. Raises Unavailable."""
        try:
            while True:
                zones = self._state.config.zones
                async with self._turn():
                    await self._change(lambda draft: None, grace_s)
                if self._state.config.zones == zones:  # else a newer state has its keepers elsewhere
                    break
        except OutcomeUnknown:
            raise Unavailable(self._alarm) from None
        self.is_confirmed = True

    async def flush(self) -> None:
        """Copy the changes that are only on the Router's disk. Without a majority, leave them to `keep_current`."""
        if self._is_behind.is_set() and not self._alarm:
            with contextlib.suppress(TimeTierError):
                await self.copy()

    def keep_current(self, tasks: TaskRunner, on_copied: Callable[[], Awaitable[None]]) -> None:
        """Start the tasks that copy what needed no majority, refill keepers, and mark machines that have joined."""

        async def copy() -> float:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    await self._is_behind.wait()
            await asyncio.sleep(COPY_AFTER_S)
            if self._is_behind.is_set() and not self._alarm:
                await self.copy()
            else:
                await self._check()
            await on_copied()
            return 0.0

        async def survey() -> float:
            await self._survey(await in_thread(self._machines.alive))
            return SURVEY_S

        tasks.repeat("folder-marks", survey)
        tasks.repeat("state-copies", copy, backoff=Backoff(0.0, 0.0))  # each attempt begins with a pause

    async def _check(self) -> None:
        """Run a round if a keeper is out of date. Reading first avoids disk writes that are needless or must fail."""
        keepers = self._keepers()
        await self._locate()
        answers = await self._ask(Step(Read(), keepers, lambda some: is_quorum(some, len(keepers))), _LONG_GRACE_S)
        ballot = self._state.store.ballot
        self._current = [name for name, kept in answers.items() if kept.copy and kept.copy.ballot == ballot]
        if not is_quorum(answers, len(keepers)):
            raise Unavailable(self._fail(answers))
        if self._alarm or self._is_behind.is_set() or len(self._current) < len(answers):
            await self.copy(_LONG_GRACE_S)

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(3 * ANSWER_S):  # callers that have given up must not pile up
                await self._one_round.acquire()
        except TimeoutError:
            raise Unavailable(self._alarm or "the Router is busy with earlier changes") from None
        try:
            yield
        finally:
            self._one_round.release()

    async def _change(self, change: Callable[[RouterState], T], grace_s: float) -> T:
        await self._locate()
        rounds = 0
        while True:
            rounds += 1
            self._number = max(self._number, self._state.store.ballot[0]) + 1
            try:
                return await self._round(change, grace_s)
            except NoMajority as failure:
                is_outbid = any(kept.promised > (self._number, self._id) for kept in failure.answers.values())
                self._number = max([self._number, *(kept.promised[0] for kept in failure.answers.values())])
                if failure.may_count:
                    raise OutcomeUnknown(f"the change may still take effect: {self._fail({})}") from None
                if not is_outbid or rounds == _ROUNDS:
                    self._take_newer(newest(failure.answers))
                    raise Unavailable(self._fail(failure.answers), retry_after_s=COPY_AFTER_S) from None

    async def _round(self, change: Callable[[RouterState], T], grace_s: float) -> T:
        state, ballot = self._state, (self._number, self._id)
        made: list[tuple[RouterState, T]] = []

        def changed(found: Copy | None) -> bytes:
            draft = state.draft(found)
            made.append((draft, change(draft)))
            self._is_behind.clear()
            self._is_unsure = self._is_unsure or draft.store.encode() != state.store.encode()
            return draft.store.encode()

        script = run_round(self._keepers(), ballot, changed)
        step = next(script)
        while True:
            answers = await self._ask(step, grace_s)
            try:
                step = script.send(answers)
            except StopIteration as end:
                self._current = end.value
                break
        if self._alarm:
            logger.info("a majority has the Router's state again")
        self._alarm, self._is_unsure = "", False
        draft, result = made[0]
        zones = state.config.zones
        state.store.install(draft.store, ballot)
        if state.config.zones != zones:
            self._is_behind.set()
        return result

    def _take_newer(self, found: Copy | None) -> None:
        """Without a majority, a newer copy is still better to start nodes with than a file that is known to be old."""
        state = self._state
        if not self.is_confirmed and state.store.is_saved and found is not None and found.ballot > state.store.ballot:
            state.store.install(state.store.draft(found), found.ballot)

    def _fail(self, answers: Answers) -> str:
        """Raise the alarm, and return it."""
        keepers = self._keepers()
        empty = {name: "its machine has no copy" for name, kept in answers.items() if kept.copy is None}
        reasons = "; ".join(f"{name}: {why}" for name, why in sorted((empty | self._why).items()) if name in keepers)
        alarm = (
            f"the cluster's settings can't be changed without {majority_of(len(keepers))} of the {len(keepers)} "
            f"copies of the Router's state ({reasons or 'another Router is changing them'})"
        )
        if not self._alarm and self.is_confirmed:
            logger.warning("%s", alarm)
        self._alarm = alarm
        self._is_behind.set()
        return alarm

    # ------------------------------------------------------------ reaching the keepers

    def _keepers(self) -> list[str]:
        return [node_name("storage", 0, replica) for replica in range(self._state.config.storage.replicas)]

    async def _locate(self) -> None:
        """Find the machine of each keeper."""
        zones = self._state.config.zones
        alive = {} if zones is None else await in_thread(self._machines.alive)
        matches = self._matches(zones, alive)
        if self._wanted is not None and not any(matches.values()):  # the machines' labels have changed
            matches = self._matches(self._wanted.zones, alive)
        if any(len(found) > 1 for found in matches.values()):  # a keeper stays beside its storage node
            homes = await self._survey(alive)
            matches |= {name: [homes[name]] if homes[name] else [] for name in matches.keys() & homes.keys()}
        for name in [name for name, found in matches.items() if zones is not None and found == [self._machines.own]]:
            with contextlib.suppress(OSError):  # the keeper reports its disk
                if await in_thread(is_marked, self._data_dir, name, self._state.cluster_id):
                    matches[name] = []
        self._where = {name: found[0] for name, found in matches.items() if len(found) == 1}
        for name in matches.keys() - self._where.keys():
            self._why[name] = "several Ray nodes have its labels" if matches[name] else "its machine is away"
        await in_thread(self._machines.keep_only, set(self._where.values()))

    async def _survey(self, alive: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
        """Return the home of each node with data that Ray could start on several machines."""
        state, zones, unsure = self._state, self._state.config.zones, {}
        places = state.nodes.places
        for node in nodes_with_data(state.topology()) if len(alive) > 1 else ():
            wanted = selector(zones, places[node]) if zones is not None and node in places else {}
            if sum(wanted.items() <= labels.items() for labels in alive.values()) > 1:
                unsure[node] = wanted
        if not unsure:
            self.outdated_folders = {}
            return {}
        homes, self.outdated_folders = await in_thread(self._machines.survey, unsure, state.cluster_id)
        return homes

    def _matches(self, zones: ZonesConfig | None, alive: Mapping[str, Mapping[str, str]]) -> dict[str, list[str]]:
        if zones is None:
            return {name: [self._machines.own] for name in self._keepers()}
        wanted = {name: selector(zones, self._state.nodes.places[name]).items() for name in self._keepers()}
        return {name: [one for one, labels in alive.items() if wanted[name] <= labels.items()] for name in wanted}

    async def _ask(self, step: Step, grace_s: float) -> Answers:
        state, is_write = self._state, isinstance(step.request, Write)
        calls = {}
        for name in step.keepers:
            if name in self._where:
                static_map = state.store.static_map.to_bytes() if is_write and name in self._without_map else b""
                calls[name] = self._call(
                    self._where[name], name, "ask", name, state.cluster_id, step.request, static_map
                )
        answers: dict[str, Kept] = await self._gather(calls, step.enough, grace_s)
        self._without_map -= answers.keys()
        self._without_map |= {name for name, kept in answers.items() if kept.copy is None}
        return answers

    async def _call(self, machine: str, keeper: str, method: str, *arguments: Any) -> Any:
        """Call `CopyFiles` after the previous call has ended, so that a hung keeper blocks only one thread."""
        key = machine, keeper
        while (earlier := self._calls.get(key)) is not None:
            await asyncio.wait([earlier])

        def forget(done: asyncio.Future[Any]) -> None:
            del self._calls[key]
            done.exception()  # nobody may be waiting any more

        call = self._calls[key] = in_thread(self._machines.call, machine, method, *arguments)
        call.add_done_callback(forget)
        return await asyncio.shield(call)

    async def _gather(
        self, calls: Mapping[str, Awaitable[T]], enough: Callable[[dict[str, T]], bool], grace_s: float
    ) -> dict[str, T]:
        """Return the answers that come in time, and note why the others don't."""
        now = asyncio.get_running_loop().time
        deadline = now() + ANSWER_S
        waiting = {asyncio.ensure_future(call): name for name, call in calls.items()}
        answers: dict[str, T] = {}
        try:
            while waiting and now() < deadline:
                done, _ = await asyncio.wait(waiting, timeout=deadline - now(), return_when=asyncio.FIRST_COMPLETED)
                for call in done:
                    name = waiting.pop(call)
                    try:
                        answers[name] = call.result()
                        self._why.pop(name, None)
                    except TimeTierError as error:
                        self._why[name] = error.message
                if enough(answers):
                    deadline = min(deadline, now() + grace_s)
        finally:
            for call, name in waiting.items():
                call.cancel()
                self._why[name] = "its machine does not respond"
        return answers


async def _try_store_of_new_cluster(config: Config | None) -> None:
    """Raise Refused if its object store fails: once the cluster exists, only a move could correct a wrong URL."""
    if config is not None and config.cold.prefix is not None:
        try:
            await in_thread(try_object_store, config.cold.prefix, config.zones)
        except TimeTierError as error:
            raise Refused(f"no cluster was created: {error.message}") from None


def _check_is_new(found: Found, data_dir: Path, is_restarted: bool) -> None:
    """Raise unless a new cluster may be created, now that no state was found."""
    if is_restarted:
        raise Unavailable(
            "the Router has lost its state, and no machine with a copy has joined Ray yet: start those of storage "
            "group 0, or end this cluster with `timetier down`"
        )
    if found.nodes:
        raise Refused(
            f"{data_dir} holds the data of {', '.join(found.nodes[:3])}, but router/state.json is missing, and no "
            "machine of this Ray has a copy: start Ray on the machines of storage group 0, restore the folder "
            "`router`, or choose an empty data folder"
        )
