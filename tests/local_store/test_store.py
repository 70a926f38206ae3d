"""`timetier.local()` and `timetier.local_async()`. `tests/api/test_local_store.py` checks the calls of their tables."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
from datetime import timedelta
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
import timetier
from support.local_stores import host_of, local_in_this_process
from support.markers import files_with
from support.seeds import seeded
from support.waiting import TIMEOUT_S, until
from timetier import ConfigError, InvalidRequest
from timetier.cluster.api.connection.local_stores import find_local_store
from timetier.cluster.base.support.process_usage import resident_mb
from timetier.cluster.operations.router.state.router_state import RouterState

FEW_BUCKETS = {"buckets": 64}


def python(code: str, *arguments: object, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=os.environ | variables)


def values(table: timetier.Table, owner: str = "a") -> list[bytes]:
    return [item.value for item in table.iterate(owner, oldest_first=True)]


def test_a_temporary_store_is_empty_and_leaves_nothing() -> None:
    for _ in range(2):
        with timetier.local() as store:
            assert store.table("t").append("a", b"x").version == 1
            assert {node["state"] for node in store.status()["nodes"].values()} == {"voting", "serving"}
            running = find_local_store(store.folder)
        assert running and not store.folder.exists() and not Path(running.socket).parent.exists()
    with pytest.raises(InvalidRequest, match="closed"):
        store.sink()


@pytest.mark.medium
def test_a_folder_keeps_items_versions_keys_policies_and_configuration(tmp_path: Path) -> None:
    large = seeded.randbytes(3 << 20)
    with timetier.local(tmp_path / "new" / "data", config=FEW_BUCKETS | {"tables": {"s": {"keep_last": 7}}}) as store:
        store.set_policy("t", cold_after=timedelta(days=3))
        store.table("t").put("a", 1, b"old")
        assert store.sink(before=2, by_event_time=True)["rows"] == 1
        first = store.table("t").append("a", large, idempotency_key="once")
    with timetier.local(str(tmp_path / "new" / "data")) as store:
        table = store.table("t")
        assert table.append("a", large, idempotency_key="once") == first
        assert values(table) == [b"old", large]
        assert table.cold_dataset().to_table()["value"].to_pylist() == [b"old"]
        assert (table.policy.cold_after, store.table("s").policy.keep_last) == (3 * 86_400 * 10**6, 7)


def test_it_serves_asyncio_and_watches() -> None:
    async def main() -> Path:
        async with await timetier.local_async(config=FEW_BUCKETS) as store:
            table = store.table("t", values="text")
            async with table.watch("a") as changes:
                await table.append("a", "hello")
                assert (await anext(changes)).value == "hello"
            await store.advance_clock("31d")
            assert (await store.sink(before="2200-01-01"))["rows"] == 1
            url, token = await store.gateway()
            async with await timetier.connect_async(url, token=token) as remote:
                assert await remote.table("t").count("a") == 1
        return store.folder

    assert not asyncio.run(main()).exists()


@pytest.mark.filterwarnings("error")
def test_a_test_can_move_the_clock_over_a_retention() -> None:
    with timetier.local(config=FEW_BUCKETS) as store:
        store.set_policy("t", retention="90d")
        table = store.table("t")
        old = table.append("a", b"old")
        store.advance_clock(timedelta(days=60))
        assert table.append("a", b"new").timestamp - old.timestamp >= 60 * 86_400 * 10**6
        assert (store.sink()["rows"], values(table)) == (1, [b"old", b"new"])
        store.advance_clock("31d")
        store.sink()
        assert values(table) == [b"new"]
        for wrong in (-1, "soon", "101y", None, True, float("nan")):
            with pytest.raises(InvalidRequest, match="pass a duration"):
                store.advance_clock(wrong)  # type: ignore[arg-type]


def test_the_clock_of_kept_data_is_not_moved(tmp_path: Path) -> None:
    with timetier.local(tmp_path) as store, pytest.raises(InvalidRequest, match="temporary"):
        store.advance_clock("1d")


@pytest.mark.medium
def test_a_purge_erases_a_deleted_value_from_all_files() -> None:
    secret = seeded.randbytes(32)
    with timetier.local(config=FEW_BUCKETS) as store:
        store.table("t").put("a", 1, secret)
        store.sink(before=2, by_event_time=True)
        assert any("cold-0-0" in path.parts for path in files_with(store.folder, secret))
        store.table("t").delete_timeline("a")
        assert store.sink(purge=True)["purged"]
        assert files_with(store.folder, secret) == []


@pytest.mark.medium
def test_the_gateway_issues_tokens_and_its_own_outlives_a_stop(tmp_path: Path) -> None:
    with timetier.local(tmp_path) as store:
        url, token = store.gateway()
        assert store.gateway() == (url, token)
        with timetier.connect(url, token=token) as back_end:
            issued = back_end.issue_token("ann", verbs=["append"], tables=["*"], owners=["a"]).token
        with timetier.local() as other, pytest.raises(ConfigError, match="another program has it"):
            other.gateway(int(url.rpartition(":")[2]))
    assert (tmp_path / "gateway-token").stat().st_mode & 0o077 == 0
    with timetier.local(tmp_path) as store:
        assert store.gateway().token == token
        with timetier.connect(store.gateway().url, token=issued) as ann:
            ann.table("t").append("a", b"x")
            with pytest.raises(timetier.Forbidden):
                ann.table("t").append("b", b"x")
    (tmp_path / "gateway-token").unlink()
    with timetier.local(tmp_path) as store, pytest.raises(timetier.Unauthorized):
        timetier.connect(store.gateway().url, token=token)


@pytest.mark.medium
def test_a_store_with_a_gateway_issues_links_and_tokens_itself() -> None:
    def fetch(url: str) -> bytes | int:
        try:
            with build_opener(ProxyHandler({})).open(url) as response:
                return bytes(response.read())
        except HTTPError as error:
            with error:
                return error.code

    with timetier.local(config=FEW_BUCKETS) as store:
        item = store.table("t").append("a", b"picture")
        with pytest.raises(InvalidRequest, match=r"call gateway\(\) first"):
            store.issue_link("t", "a", item.timestamp)
        url = store.gateway().url
        link = store.issue_link("t", "a", item.timestamp, id=item.id, subject="ann")
        assert (link.url, fetch(link.url)) == (url + link.path, b"picture")
        issued = store.issue_token("ann", verbs=["read"], tables=["t"], owners=["a"])
        with timetier.connect(url, token=issued.token) as ann:
            assert ann.table("t").count("a") == 1
            with pytest.raises(timetier.Forbidden):
                ann.table("t").count("b")
        store.revoke_subject("ann")
        until(lambda: fetch(link.url) == 401, "the link ends")


def test_what_needs_ray_is_refused() -> None:
    with timetier.local() as store:
        table = store.table("t")
        for call in (table.ray_dataset, lambda: pickle.dumps(table), lambda: pickle.dumps(table.asynchronous)):
            with pytest.raises(InvalidRequest, match="local store"):
                call()


@pytest.mark.parametrize(
    ("config", "told"),
    [
        ({"storage": {"replicas": 3}}, "storage.replicas is for a cluster"),
        ({"backup": {"uri": "/backups"}}, "backup.uri is for a cluster"),
        ({"tables": {"t": {"retension": "1d"}}}, "retension"),
        ({"storage": 3}, "storage"),
        ("missing.yaml", "no such file"),
    ],
)
def test_a_wrong_configuration_makes_no_folder(config: dict[str, object] | str, told: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=told):
        timetier.local(tmp_path / "data", config=config)
    assert not list(tmp_path.iterdir())


def test_wrong_arguments_get_one_error_each(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="can't use"):
        timetier.local(tmp_path / "file" / "data")
    with timetier.local() as store:
        store.table("t").put("a", 1, b"")
        for call in (
            lambda: timetier.local(""),
            lambda: timetier.local("~no-such-user"),
            lambda: timetier.local(tmp_path / "a\0"),
            lambda: timetier.local(3),  # type: ignore[arg-type]
            lambda: timetier.local(config=3),  # type: ignore[arg-type]
            lambda: store.gateway(-1),
            lambda: store.sink(before="soon"),
            lambda: store.sink(before=1 << 70),
            lambda: store.set_policy("t", retension="1d"),
            lambda: store.set_policy("t", retention=object()),
            lambda: store.set_policy("t", keep_last=1 << 70),
            lambda: store.set_policy("t", timestamp_unit="s"),
            lambda: store.set_policy("_t"),
        ):
            with pytest.raises(InvalidRequest):
                call()


def test_the_folder_of_a_cluster_is_left_alone(tmp_path: Path) -> None:
    RouterState.open(tmp_path, "timetier", None)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    with pytest.raises(ConfigError, match="timetier up"):
        timetier.local(tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


def test_a_lost_part_of_the_folder_is_not_taken_for_an_empty_store(tmp_path: Path) -> None:
    timetier.local(tmp_path).close()
    shutil.rmtree(tmp_path / "storage-0-0")
    with pytest.raises(ConfigError, match="Restore the folder"):
        timetier.local(tmp_path)


@pytest.mark.medium
def test_a_copy_is_another_store(tmp_path: Path) -> None:
    with timetier.local(tmp_path / "data") as store:
        store.table("t").append("a", b"x")
        shutil.copytree(tmp_path / "data", tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
        assert find_local_store(tmp_path / "copy") is None
        with timetier.local(tmp_path / "copy") as copy:
            copy.table("t").append("a", b"y")
        assert values(store.table("t")) == [b"x"]


WRITES = """
import itertools, sys, timetier
table = timetier.local(sys.argv[1]).table("t")
for number in itertools.count(table.count("a")):
    table.put("a", number, b"%d" % number)
    print(number, flush=True)
"""


@pytest.mark.full
def test_a_kill_loses_nothing_that_was_acknowledged(tmp_path: Path) -> None:
    for lines in (1, 30, 300):
        with subprocess.Popen([sys.executable, "-c", WRITES, tmp_path], stdout=subprocess.PIPE, text=True) as writer:
            assert writer.stdout
            printed = [writer.stdout.readline() for _ in range(lines)]
            writer.send_signal(signal.SIGSTOP)  # it would start another helper
            os.kill(host_of(tmp_path), signal.SIGKILL)
            writer.send_signal(signal.SIGKILL)
            last = int([*printed, *writer.stdout][-1])
        with timetier.local(tmp_path) as store:
            assert values(store.table("t"))[: last + 1] == [b"%d" % number for number in range(last + 1)]


NEVER_CLOSED = """
import asyncio, os, sys, threading, timetier
store = timetier.local()
store.gateway(), store.table("t").append("a", b"x"), store.sink(before="2200-01-01")
print(asyncio.run(timetier.local_async()).folder)
if not os.fork():
    sys.exit()
os.wait()
def later():
    threading.main_thread().join()
    is_loaded = "ray" in sys.modules or "rocksdict" in sys.modules
    print(store.table("t").append("a", b"y").version, store.table("t").count("a"), is_loaded)
threading.Thread(target=later).start()
"""


@pytest.mark.long
def test_a_program_may_fork_and_exit_without_closing_and_has_loaded_neither_ray_nor_rocksdb(tmp_path: Path) -> None:
    done = python(NEVER_CLOSED, TMPDIR=str(tmp_path), PYTHONUNBUFFERED="1", PYTHONWARNINGS="ignore:This process")
    folder, last = done.stdout.splitlines()
    assert (done.returncode, done.stderr, last) == (0, "", "2 2 False")
    assert Path(folder).parent == tmp_path and not list(tmp_path.iterdir())


def allocated_mb() -> int:
    """Return what `malloc` has handed out and not got back. Resident memory also has what it keeps for later."""

    class Figures(ctypes.Structure):
        _fields_ = (("of_mallinfo2", ctypes.c_size_t * 10),)

    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = Figures
    _, _, _, _, mapped, _, _, in_use, _, _ = mallinfo2().of_mallinfo2
    return int(mapped + in_use) >> 20


@pytest.mark.full
@pytest.mark.parametrize("open_store", [timetier.local, local_in_this_process])
def test_a_hundred_stores_leave_no_thread_file_or_memory(open_store):
    def use(times: int) -> tuple[int, int, int]:
        for number in range(times):
            with open_store(config=FEW_BUCKETS) as store:
                store.table("t").append("a", b"x" * 100_000)
                if number % 10 == 0:
                    store.gateway(), store.sink(before="2200-01-01"), store.table("t").timeline("a")
        until(lambda: set(threading.enumerate()) <= threads, "its threads have ended")
        gc.collect()
        return len(list(Path("/proc/self/fd").iterdir())), len(gc.get_objects()), resident_mb()

    threads = set(threading.enumerate())
    files, objects, memory_mb = use(10)
    allocated = allocated_mb()
    now_files, now_objects, now_memory_mb = use(100)
    assert now_files <= files and now_objects < objects + 1_000
    assert allocated_mb() < allocated + 10 and now_memory_mb < memory_mb + 100
