"""`timetier mend` opens folders in which a store of an earlier release has overwritten files."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import timetier
from clusters.storage_cluster import StorageCluster, topology
from timetier.actors.router.copy_files import CopyFiles
from timetier.actors.router.register import Promise
from timetier.cluster.connection.local_stores import is_local_folder, new_session
from timetier.cluster.identity.folder_identity import Refused, open_identity
from timetier.cluster.keys import item_key, timeline_key
from timetier.cluster.messages import OK
from timetier.cluster.replica.state.rows import IDENTITY_KEY
from timetier.cluster.router.state.router_state import RouterState
from timetier.cluster.storage.rocksdb.engine import RocksEngine
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.jobs.mend import mend_folder

pytestmark = pytest.mark.medium

IDENTITY, STATE = "storage-0-0/IDENTITY", "router/state.json"


def two_stores(folder: Path) -> tuple[Path, Path]:
    with timetier.local(folder / "data", config={"buckets": 64}) as store:
        store.table("t").put_many([("a", 1, b"cold"), ("a", 10**15, b"hot")])
        assert store.sink(before=5, by_event_time=True)["rows"] == 1
    timetier.local(folder / "other", config={"buckets": 128, "default_table": {"keep_last": 1}}).close()
    return folder / "data", folder / "other"


@pytest.mark.parametrize("spoiled", [[IDENTITY], [IDENTITY, "cold-0-0/IDENTITY", STATE]])
def test_a_local_store_opens_again(tmp_path: Path, capfd: pytest.CaptureFixture[str], spoiled: list[str]) -> None:
    data, other = two_stores(tmp_path)
    for name in spoiled:
        shutil.copy(other / name, data / name)
    with pytest.raises(timetier.ConfigError, match=f"`timetier mend {data}`"):
        timetier.local(data)
    assert run_command(commands, ["mend", str(data)]) == 0
    assert ("policies" in capfd.readouterr().out) == (STATE in spoiled)
    assert (data / f"{IDENTITY}.foreign").read_bytes() == (other / IDENTITY).read_bytes()
    assert mend_folder(data) == []
    with timetier.local(data) as store:
        store.table("t").append("a", b"new")
        store.sink()
        assert [item.value for item in store.table("t").iterate("a")] == [b"new", b"hot", b"cold"]
        with pytest.raises(Refused, match="stop that one first"):
            mend_folder(data)


def test_parts_of_two_stores_are_not_made_one(tmp_path: Path) -> None:
    data, other = two_stores(tmp_path)
    shutil.rmtree(data / "storage-0-0")
    shutil.move(other / "storage-0-0", data)
    for folder, why in ((data, "don't belong together"), (tmp_path, "has no database")):
        with pytest.raises(Refused, match=why):
            mend_folder(folder)
    assert not list(tmp_path.rglob("*.foreign"))


@pytest.mark.parametrize("spoiled", [1, 3])
def test_replicas_vote_again_with_their_own_data(tmp_path: Path, spoiled: int) -> None:
    data, timeline = tmp_path / "data", timeline_key(b"t", b"a", topology().buckets)

    async def write(version: int) -> None:
        async with StorageCluster(data) as cluster:
            found = await cluster.put(0, timeline, bytes([version]) * 16, [(item_key(1), b"x")], seen=version - 1)
            assert found[:2] == (OK, version)
            assert {node.status()["incarnation"] for node in cluster.services.values()} == {1}

    asyncio.run(write(1))
    RouterState.open(tmp_path / "other", "timetier", None, ray_session=new_session() if spoiled == 1 else "a Ray's")
    CopyFiles(str(data), False).ask("storage-0-0", topology().cluster_id, Promise((1, 1)))
    shutil.move(tmp_path / "other" / "router", data)
    for name in (f"storage-0-{number}" for number in range(spoiled)):
        open_identity(tmp_path / name, "another", name, may_format=True).close()
        shutil.copy(tmp_path / name / "IDENTITY", data / name)
    assert len(mend_folder(data)) == spoiled + 1
    assert not (data / STATE).exists(), "the Router recovers it from its copies"
    assert not is_local_folder(data)
    asyncio.run(write(2))


def test_a_replica_that_may_have_been_learning_needs_a_word(tmp_path: Path) -> None:
    node = tmp_path / "storage-0-0"
    open_identity(node, "another", node.name, may_format=True).close()
    with closing(RocksEngine(node / "engine-2", create=True, cache_mb=1, write_buffer_mb=1)) as engine:
        engine.put(IDENTITY_KEY, b"c storage-0-0 2")
    with pytest.raises(Refused, match="--was-voting"):
        mend_folder(tmp_path)
    mend_folder(tmp_path, was_voting=True)
    with closing(open_identity(node, "c", node.name, may_format=False)) as identity:
        assert (identity.incarnation, identity.learning) == (2, False)
