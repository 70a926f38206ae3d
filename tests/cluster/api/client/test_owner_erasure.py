"""`erase_owner`: in all or chosen tables, with records, and while buckets move. Times are virtual."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest
import timetier
from clusters.many_groups import play
from timetier import OutcomeUnknown, Unavailable
from timetier.cluster.access.catalog.erasure_records import erased_timeline, find_records
from timetier.cluster.api.http.gateway import scoped
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.model.placement.rebalancing import moving_buckets
from timetier.cluster.operations.scaling.mover import Mover
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.long


@pytest.mark.parametrize("way", ["direct", "http"])
def test_it_deletes_in_all_tables_and_tiers_and_can_be_repeated(tmp_path, way):
    async def steps(cluster):
        other, owner = cluster.store.table("other"), "../a b&c/"
        await cluster.table.put_many([(one, at, b"x") for one in (owner, "kept") for at in (1, 2)])
        await cluster.sink()
        await other.append(owner, b"x")
        async with cluster.gateway() as (_, remote):
            store = remote if way == "http" else cluster.store
            assert await store.erase_owner("nobody") == {}
            assert await store.erase_owner(owner) == {"t": 2, "other": 1}
            assert await store.erase_owner(owner) == {"t": 0, "other": 0}
        assert [await cluster.table.count(owner), await other.count(owner), await cluster.table.count("kept")] == [
            0,
            0,
            2,
        ]
        assert len((await cluster.store.read_page(erased_timeline(cluster.store.view), b"", 9)).items) == 2 + 3, (
            "and ids"
        )

    play(tmp_path, steps)


def test_an_erasure_that_has_begun_never_fails_as_if_it_had_not(tmp_path, monkeypatch):
    async def unavailable(*_):
        raise Unavailable("storage group 2 is down")

    async def steps(cluster):
        await cluster.table.put("a", 1, b"x")
        with monkeypatch.context() as patched, pytest.raises(OutcomeUnknown, match=r"in part.* group 2"):
            patched.setattr(cluster.store, "write_one", unavailable)
            await cluster.store.erase_owner("a")
        assert await cluster.store.erase_owner("a") == {"t": 1}

    play(tmp_path, steps)


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_table_whose_only_bucket_is_being_handed_over_is_found(tmp_path, replicas):
    async def steps(cluster):
        await cluster.begin_move()
        mover, before = Mover(cluster.store.view), cluster.topology.rebalancing
        bucket = moving_buckets(cluster.store.view.routing.static_map, before.low, before.high)[before.moved]
        owner = next(b"%d" % n for n in count() if bucket_of(timeline_key(b"lonely", b"%d" % n, 256)) == bucket)
        await cluster.store.table("lonely").put(owner, 1, b"x")

        async def advance(state):
            await cluster.run(mover.limit_batches(state))
            await cluster.run(mover.announce(state := await cluster.run(mover.advance(state))))
            return state

        state = before
        while not state.sealed:
            state = await advance(state)
        erasing = asyncio.create_task(cluster.store.erase_owner(owner))
        await asyncio.sleep(1)
        cluster.change_topology(rebalancing=await advance(state))
        assert await erasing == {"lonely": 1}

    play(tmp_path, steps, storage_groups=2, storage_replicas=replicas)


def test_a_restore_leaves_out_an_owner_that_a_program_has_erased(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)  # commands change it

    def run(*words):
        return run_command(commands, [*words, "--data-dir", str(tmp_path / "data")])

    with timetier.local(tmp_path / "data", config={"buckets": 64, "client": {"timeout_s": 120}}) as store:
        posts = store.table("posts")
        posts.put_many([(7, 1, b"x"), (8, 1, b"x")])
        assert run("backup", str(tmp_path / "backups")) == 0
        assert store.erase_owner(7, tables="all") == {"posts": 1}
        posts.delete_timeline(8)
        run("restore", str(tmp_path / "backups"), "--table", "posts", "--undelete")
        assert (posts.count(7), posts.count(8)) == (0, 1), capsys.readouterr()


@pytest.mark.parametrize("way", ["direct", "http"])
def test_an_erasure_in_chosen_tables_spares_and_names_the_others(tmp_path, way):
    async def steps(cluster):
        tables = [cluster.store.table(name) for name in ("t", "notes", "books", "emptied")]
        for table in tables:
            await table.put("ann", 1, b"x")
        await tables[-1].delete_timeline("ann")
        async with cluster.gateway() as (_, remote):
            store = remote if way == "http" else cluster.store
            for wrong, why in [([], "is empty"), ("t", "a list"), (["t", "nots"], "did you mean 'notes'")]:
                with pytest.raises(timetier.InvalidRequest, match=why):
                    await store.erase_owner("ann", tables=wrong)
            erased = await store.erase_owner("ann", tables=iter(["t", "notes"]))
        assert (erased, erased.kept) == ({"t": 1, "notes": 1}, {"books": 1})
        assert [await table.count("ann") for table in tables] == [0, 0, 1, 0]

    play(tmp_path, steps)


def test_a_token_erases_from_its_own_tables_and_learns_of_no_others(tmp_path):
    async def steps(cluster):
        store, rights = cluster.store, Rights(name="app", verbs=("delete",), tables=("t", "notes", "boks"))
        for name in ("t", "notes", "books"):
            await store.table(name).put("ann", 1, b"x")
        for tables in (None, ["t", "books"]):
            with pytest.raises(timetier.Forbidden):
                await scoped.erase_owner(store, rights, b"ann", tables)
        with pytest.raises(timetier.InvalidRequest, match=r"no table 'boks'$"):
            await scoped.erase_owner(store, rights, b"ann", ["boks"])
        erased = await scoped.erase_owner(store, rights, b"ann", ["t"])
        assert (erased, erased.kept) == ({"t": 1}, {"notes": 1})

    play(tmp_path, steps)


def test_a_record_of_chosen_tables_remembers_the_erasure_in_all_that_it_replaces(tmp_path):
    async def steps(cluster):
        for tables, last_of_all in [(["t"], 0), (None, 4), (["t"], 4), (["t"], 4)]:
            await cluster.table.put("ann", 1, b"x")
            await cluster.store.erase_owner("ann", tables=tables)
            record = (await cluster.run(find_records(cluster.store.view, "t", [b"ann"])))[b"ann"]
            assert (record.is_of_all_tables, record.last_of_all) == (tables is None, last_of_all)

    play(tmp_path, steps)


def test_restores_keep_an_owner_out_of_the_chosen_tables_only(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)  # commands change it
    config, backups = {"buckets": 64, "client": {"timeout_s": 120}}, str(tmp_path / "backups")

    def run(folder, *words):
        return run_command(commands, [*words, "--data-dir", str(tmp_path / folder)])

    def counts(store, *names):
        return [store.table(name).count("ann") for name in names]

    with timetier.local(tmp_path / "data", config=config) as store:
        store.table("profiles").put("ann", 1, b"x")
        store.erase_owner("ann")  # this erasure is before the backup, and so must not count
        for name in ("profiles", "books"):
            store.table(name).put("ann", 1, b"x")
        assert run("data", "backup", backups) == 0
        assert run("data", "erase", "ann", "--table", "profiles", "--backups", backups, "--yes") == 0
        said = capsys.readouterr().out
        assert "deleted from 'ann': 1 item in table profiles\n" in said
        assert "'ann' still has 1 item in table books\n" in said
        store.table("books").delete_timeline("ann")
        for choice in (["books", "--as", "profiles"], ["profiles"], ["books"]):
            run("data", "restore", backups, "--undelete", "--table", *choice)
        assert counts(store, "profiles", "books") == [0, 1]

    with timetier.local(tmp_path / "successor", config=config) as store:
        assert run("successor", "restore", backups, "--replace") == 0
        assert counts(store, "profiles", "books") == [0, 1]
        store.table("books").delete_timeline("ann")  # the restore has left a record of its own
        run("successor", "restore", backups, "--undelete", "--table", "books")
        assert counts(store, "profiles", "books") == [0, 1]
