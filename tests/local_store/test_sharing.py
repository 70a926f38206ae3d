"""Several handles and processes have one folder open."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import timetier
from programs.python_prompt import python_prompt
from programs.releases import PREVIOUS_COMMIT, PREVIOUS_VERSION, unpack
from servers.ports import reserve_port
from support.local_stores import host_of, is_hosted_here
from support.waiting import TIMEOUT_S, until
from timetier import ConfigError
from timetier.cluster.operations.router.sink_options import SinkOptions
from timetier.cluster.operations.router.state.file import read_state, state_path
from timetier.cluster.version import CLUSTER_VERSION
from timetier.jobs.commands.sink import follow_sink

pytestmark = pytest.mark.long

SMALL = {"buckets": 64, "client": {"timeout_s": 120}}
OTHER = SMALL | {"tables": {"t": {"cold_after": "5s"}}}
OPEN = f"store = timetier.local(os.environ.get('FOLDER'), config={SMALL}); table = store.table('t')"
AS_GUEST = "timetier.LocalStore.open(lambda: timetier.AsyncLocalStore.open(os.environ['FOLDER'], None, is_guest=True))"
APPEND = "store.table('t').append('a', b'x').version"


def append(store):
    return store.table("t").append("a", b"x").version


def test_handles_of_a_process_share_the_store_and_the_last_ends_it(tmp_path):
    async def on_another_loop():
        async with await timetier.local_async(tmp_path / "link") as store:
            return (await store.table("t").append("a", b"x")).version

    folder = tmp_path / "data"
    (tmp_path / "link").symlink_to(folder)
    with ThreadPoolExecutor(4) as pool:
        handles = list(pool.map(lambda _: timetier.local(folder, config=SMALL), range(4)))
        assert len({report["id"] for report in pool.map(timetier.LocalStore.sink, handles)}) == 4
    secret = read_state(state_path(folder)).secret
    with pytest.raises(ConfigError, match=r"open in this process with another configuration \(.*tables\.t\."):
        timetier.local(folder, config=OTHER)
    assert asyncio.run(on_another_loop()) == 1
    for version, handle in enumerate(handles, 2):
        assert append(handle) == version
        handle.close()
        handle.close()
    assert not host_of(folder) and read_state(state_path(folder)).secret == secret, "it has started once"


def test_dropped_handles_leave_the_store_running_but_keep_neither_threads_nor_their_configuration(tmp_path):
    def clients():
        return {one for one in threading.enumerate() if one.name == "timetier-client"}

    before = clients()
    assert [append(timetier.local(tmp_path, config=SMALL)) for _ in range(10)] == list(range(1, 11))
    gc.collect()
    until(lambda: clients() <= before, "their threads have ended")
    assert is_hosted_here(tmp_path)
    with timetier.local(tmp_path, config=OTHER) as store:
        assert (store.table("t").policy.cold_after, append(store)) == (5_000_000, 11)
    assert not host_of(tmp_path)


@pytest.mark.full
@pytest.mark.parametrize("end", ["close", "kill", "kill with its helper"])
def test_everything_continues_when_the_first_process_ends(end, tmp_path_factory, caplog):
    with python_prompt(TMPDIR=tmp_path_factory.mktemp("t")) as first:
        first.run(OPEN)
        folder = Path(first("str(store.folder)"))
        with pytest.raises(ConfigError, match=f"open in process {host_of(folder)} with another configuration"):
            timetier.local(folder, config=OTHER)
        with timetier.local(folder, config=SMALL) as store:
            store.set_policy("old", retention="90d")
            store.table("old").append("a", b"x")
            url, token = store.gateway(reserve_port())  # it is unbound during the takeover
            assert first("tuple(store.gateway())") == (url, token)
            table = store.table("t")
            with (
                table.watch("a", timeout_s=TIMEOUT_S) as changes,
                table.consume("g", timeout_s=TIMEOUT_S) as consumer,
                timetier.connect(url, token=token) as remote,
            ):

                def check(version):
                    assert next(changes).version == version
                    with next(consumer) as work:
                        assert [change.version for change in work.changes] == [version]
                    assert store.gateway() == (url, token) and remote.table("t").count("a") == version

                check(first(APPEND))
                # An idle child, which ends with the test, must keep neither locks nor sockets.
                first.run("import select; p = select.poll(); p.register(0, 0); os.fork() or (p.poll(), os._exit(0))")
                store.advance_clock("91d")
                sinking = store.begin(store._twin.sink())
                if end == "kill with its helper":
                    os.kill(first.process.pid, signal.SIGSTOP)  # it would start another one
                    os.kill(host_of(folder), signal.SIGKILL)
                first.run("store.close()") if end == "close" else first.kill()
                if end == "kill":  # its helper serves until it has noticed
                    until(lambda: is_hosted_here(folder), "this process takes over")
                check(append(store))
                sinking.result()
            assert is_hosted_here(folder) and store.table("old").count("a") == 0
            store.advance_clock("9d")
            assert round((table.append("b", b"x").timestamp / 1e6 - time.time()) / 86_400) == 100
    assert not folder.exists() and "wrong secret" not in caplog.text


def test_the_gateway_keeps_its_port_beside_a_forked_child_that_has_not_run_yet(tmp_path):
    with python_prompt(FOLDER=tmp_path) as first:
        first.run(OPEN)
        with timetier.local(tmp_path) as store:
            access = store.gateway(reserve_port())
            # The fork of C runs none of Python's handlers, so the child keeps all files until the test ends.
            first.run("import ctypes; c = ctypes.PyDLL(None); hangup = (ctypes.c_int * 2)()")
            first.run("child = c.fork() or (c.poll(hangup, 1, -1), os._exit(0)); store.close()")
            until(lambda: is_hosted_here(tmp_path), "this process takes over")
            assert store.gateway() == access


def test_a_command_makes_way_for_another_configuration_and_takes_over_again(tmp_path):
    timetier.local(tmp_path, config=SMALL).close()
    with python_prompt(FOLDER=tmp_path, TIMETIER_DATA=tmp_path, RAY_ADDRESS="") as command:
        assert "is closed: open it by timetier.local" in command("timetier.connect()")
        command.run(f"store = {AS_GUEST}")
        with timetier.local(tmp_path, config=OTHER) as store:
            assert (store.table("t").policy.cold_after, command(APPEND)) == (5_000_000, 1)
        assert command("timetier.connect().table('t').count('a')") == 1


def test_it_joins_and_takes_over_a_store_of_the_previous_release(tmp_path, monkeypatch):
    unpack(PREVIOUS_COMMIT, tmp_path / "timetier", "local_store")
    folder = tmp_path / "data"
    with python_prompt(FOLDER=folder, PYTHONPATH=tmp_path) as old:
        old.run(f"{OPEN}; store.close()")
        timetier.LocalStore.open(lambda: timetier.AsyncLocalStore.open(folder, None, is_guest=True)).close()
        old.run(OPEN)
        assert (old("timetier.__version__"), old(APPEND)) == (PREVIOUS_VERSION, 1)
        with pytest.raises(ConfigError, match="another configuration"):
            timetier.local(folder, config=OTHER)
        with timetier.local(folder, config=SMALL) as store:
            assert append(store) == 2 and store.sink(before="2200-01-01")["rows"] == 2
            monkeypatch.setenv("TIMETIER_DATA", str(folder))
            monkeypatch.delenv("RAY_ADDRESS", raising=False)  # earlier tests may have connected this process to a Ray
            monkeypatch.setattr("timetier.actors.runtime.store_choice.is_connected", lambda: False)
            as_by_erase = follow_sink("timetier", SinkOptions(keep_changes=True), lambda *_: None)
            assert store.run(as_by_erase)["state"] == "succeeded"
            old.kill()
            assert (append(store), store.table("t").count("a")) == (3, 3)
            with python_prompt(FOLDER=folder, TIMETIER_DATA=folder, RAY_ADDRESS="", PYTHONPATH=tmp_path) as client:
                client.run("store = timetier.connect()")
                assert client(APPEND) == 4
    assert read_state(state_path(folder)).cluster_version == CLUSTER_VERSION


FORKS = f"""
import multiprocessing, os, timetier
{OPEN}
{APPEND}
fork = multiprocessing.get_context("fork")
has_opened, has_closed = fork.Event(), fork.Event()
def work(inherited):
    inherited.close()
    with timetier.local(inherited.folder) as store:
        {APPEND}
        has_opened.set()
        has_closed.wait()
        print({APPEND}, store.sink(before="2200-01-01", purge=True)["rows"])
worker = fork.Process(target=work, args=(store,))
worker.start()
has_opened.wait()
store.close()
has_closed.set()
worker.join()
print(worker.exitcode, store.folder.exists())
"""


@pytest.mark.full
def test_a_forked_child_joins_takes_over_and_closes():
    command = [sys.executable, "-u", "-W", "ignore:This process", "-c", FORKS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.stdout, done.stderr) == ("3 3\n0 False\n", "")
