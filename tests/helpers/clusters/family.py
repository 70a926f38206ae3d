"""An original, its drills and its replacements around one folder of backups, beside a model of the rules of restores.

Each public coroutine is a step. It checks that **a restore applies every erasure that its backup does not already have,
and no other**, that only one cluster writes backups, and that a drill changes nothing in the folder.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Set
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple, cast

from support import virtual_time
from timetier.cluster.errors import Rejected
from timetier.cluster.infra.scripting.subtasks import Connection, Runner
from timetier.cluster.model.config.model import BackupConfig, Config
from timetier.cluster.model.placement.topology import BEGINNING, Restoring
from timetier.cluster.model.timelines.version_bases import with_base
from timetier.cluster.operations.backup.archive.erasure_files import DRILL, REPLACEMENT
from timetier.cluster.operations.backup.archive.erasure_folders import RecordFolders
from timetier.cluster.operations.backup.archive.leases import is_lease
from timetier.cluster.operations.backup.archive.reader import complete_backups, find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.restore.restore_calls import RestoreSettings
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.backup.restore.take_over import plan_take_over, take_over
from timetier.jobs.backup import run_backup

from clusters.many_groups import ManyGroups

TABLES, OWNERS = ("posts", "bills"), ("ann", "bob", "cy")


class Erasure(NamedTuple):
    number: int
    owner: str
    tables: tuple[str, ...]


class State(NamedTuple):
    """What a cluster or a backup should have. `values`: by table and owner."""

    values: dict[tuple[str, str], tuple[bytes, ...]]
    erasures: frozenset[Erasure]

    def with_erasures(self, erasures: Set[Erasure], *, deletes: bool = True) -> State:
        gone = {(table, one.owner) for one in erasures - self.erasures for table in one.tables if deletes}
        return State({name: its for name, its in self.values.items() if name not in gone}, self.erasures | erasures)


class Member(ManyGroups):
    """A cluster with its Router's part. It is also as much of a `ClusterStore` as a backup needs."""

    is_in_ray = is_drill = False

    def __init__(self, folder: Path, uri: str) -> None:
        super().__init__(folder, cluster_id=folder.name, buckets=4, storage_groups=1, cold_groups=1)
        self.view, self.transport = self.store.view, self.client
        self.config = Config(backup=BackupConfig(uri=uri))  # all have the original's
        self.state = State({}, frozenset())

    async def runner(self, _note: object) -> Runner:
        return Runner(Connection(self.view, self.transport))

    async def raise_version_base(self, table: str, base: int) -> None:
        self.change_topology(version_bases=with_base(self.topology.version_bases, table, base))

    async def set_restoring(self, restore: str, phase: str) -> None:
        if phase != BEGINNING or not self.topology.restoring:
            self.change_topology(restoring=Restoring(restore, phase) if phase else None)

    async def check(self) -> None:
        found = {}
        for table, owner in product(TABLES, OWNERS):
            if items := (await self.store.table(table).timeline(owner, limit=1_000)).items:
                found[table, owner] = tuple(sorted(item.value for item in items))
        assert found == self.state.values, f"{self.topology.cluster_id} has {found}, not {self.state.values}"


class Family:
    """`members`: those that run. `holder`: whose the folder is. `binding`: the erasures that restores have to obey."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.target = Target.of(str(folder / "backups"))
        self.members: list[Member] = []
        self.holder: Member | None = None
        self.backups: dict[str, tuple[Member, State]] = {}
        self.binding: frozenset[Erasure] = frozenset()
        self._folder, self._stack, self._numbers = folder, stack, count()

    async def new_member(self) -> Member:
        member = Member(self._folder / f"cluster-{next(self._numbers)}", self.target.uri)
        self.members.append(await self._stack.enter_async_context(member))
        await member.start()
        return member

    async def lose(self, member: Member) -> None:
        self.members.remove(member)
        await member.stop_nodes(*member.nodes)

    async def write(self, member: Member, table: str, owner: str) -> None:
        value = b"%04d" % (number := next(self._numbers))
        await member.store.table(table).put(owner, number, value)
        values = member.state.values
        member.state = member.state._replace(values=values | {(table, owner): (*values.get((table, owner), ()), value)})

    async def erase(self, member: Member, owner: str, table: str | None = None) -> None:
        with self._untouched_if(member.is_drill):
            member.store.table(table or TABLES[0])  # so that it counts as no typo
            await member.store.erase_owner(owner, tables=table and [table])
            assert await RecordFolders().update(member.view, member.transport, 60, member.config.backup.uri) == {}
        erasure = Erasure(next(self._numbers), owner, (table,) if table else TABLES)
        member.state = member.state.with_erasures({erasure})
        self.binding |= set() if member.is_drill else {erasure}
        await member.check()

    async def backup(self, member: Member, keep: int = 100, *, takes_over: bool = False) -> str:
        """Return its name, or why it is refused."""
        name = f"b{next(self._numbers)}"
        with self._untouched_if(member is not self.holder):
            try:
                await run_backup(cast(Any, member), None, name=name, keep=keep, take_over=takes_over)
            except Rejected as error:
                assert member is not self.holder, error.message
                assert ("as a drill" if member.is_drill else "has replaced this one") in error.message
                return error.message
        self.backups[name] = member, member.state
        takers = [taker for taker, _ in self.backups.values()]
        own = [name for name, (taker, _) in self.backups.items() if taker is member]
        others = [] if takers[-keep:] == [member] * keep else self.backups.keys() - own
        self.backups = {name: one for name, one in self.backups.items() if name in own[-keep:] or name in others}
        assert {manifest.name for manifest in complete_backups(self.target)} == self.backups.keys()
        return name

    async def restore(self, name: str, *, is_drill: bool = False, include_erased: bool = False) -> Member:
        member = await self.new_member()
        settings = RestoreSettings(role=DRILL if is_drill else REPLACEMENT, include_erased=include_erased)
        assert find_backup(self.target, None).name == list(self.backups)[-1]
        with self._untouched_if(is_drill):
            manifest = find_backup(self.target, name)
            await restore_backup(member.view, member.transport, member, self.target, manifest, settings=settings)
        member.state = self.backups[name][1].with_erasures(self.binding, deletes=not include_erased)
        member.is_drill, self.holder = is_drill, self.holder if is_drill else member
        await member.check()
        return member

    async def restore_table(self, member: Member, name: str, table: str) -> None:
        saved, choice = self.backups[name][1], TableChoice(table, overwrite=True, undelete=True)
        if any(its == table for its, _ in saved.values):
            with self._untouched_if(True):
                await restore_table(member.view, member.transport, self.target, find_backup(self.target, name), choice)
            left = saved.with_erasures(self.binding | member.state.erasures).values
            back = {timeline: values for timeline, values in left.items() if timeline[0] == table}
            member.state = member.state._replace(values=member.state.values | back)
            await member.check()

    async def take_over(self, member: Member) -> list[str]:
        """Return what the operator is asked."""
        with self._untouched_if(True):
            plan = await plan_take_over(member.view, member.transport, self.target)
            await member.run(take_over(member.view, plan))
        member.state = member.state.with_erasures(self.binding)
        member.is_drill, self.holder, self.binding = False, member, member.state.erasures
        await member.check()
        await self.backup(member, takes_over=True)
        return plan.notes

    @contextmanager
    def _untouched_if(self, must_be: bool) -> Iterator[None]:
        def files() -> dict[Path, bytes]:
            paths = Path(self.target.path).rglob("*") if must_be else ()
            return {path: path.read_bytes() for path in paths if path.is_file() and not is_lease(path.name)}

        before = files()
        yield
        assert files() == before, "the folder was changed by a cluster that has no right to"


@asynccontextmanager
async def family_in(folder: Path) -> AsyncIterator[tuple[Family, Member]]:
    async with AsyncExitStack() as stack:
        family = Family(folder, stack)
        family.holder = await family.new_member()
        yield family, family.holder


def play_family(folder: Path, steps: Callable[[Family, Member], Awaitable[None]]) -> None:
    """Run some steps, which get the family and its original."""

    async def body() -> None:
        async with family_in(folder) as (family, original):
            await steps(family, original)

    virtual_time.run(body())
