"""Connecting from wherever a program may want to: an event loop, a forked process, a Ray task, another process."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import pickle
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.job_submission import JobStatus, JobSubmissionClient
from servers.recording_proxy import recording
from support.waiting import until
from timetier import AsyncStore, AsyncTable, InvalidRequest, Store, Table, connect, connect_async
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.monitoring.status import cluster_status
from timetier.actors.runtime.local_ray import LocalRay
from timetier.cluster.api.client.watches.subscriptions import subscriptions_of
from timetier.cluster.model.config.model import load_config

NAMESPACE = "test-connecting"
HELD_S = 1.0  # of seconds that Ray takes to be connected; less may be the machine
PROGRAM_S = 400

# Ray's workers need not have this folder on their path.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])


@pytest.fixture(scope="module")
def store(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    config = load_config(None, data_dir=tmp_path_factory.mktemp("c"))
    client = config.client.model_copy(update={"timeout_s": 60.0})  # other tests may keep the machine busy
    config = config.model_copy(update={"namespace": NAMESPACE, "buckets": 64, "client": client})
    start_cluster(config, timeout_s=PROGRAM_S)
    with connect(namespace=NAMESPACE) as opened:
        yield opened
    stop_cluster(NAMESPACE)


@pytest.fixture(scope="module")
def table(store: Store) -> Table:
    return store.table("moments")


def run(
    program: str,
    *arguments: str,
    quiet: bool = True,
    settings: Mapping[str, str | None] | None = None,
) -> str:
    """What a fresh Python process prints. It must succeed and, if it is to be `quiet`, say nothing on stderr."""
    environment = {name: value for name, value in {**os.environ, **(settings or {})}.items() if value is not None}
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PROGRAM_S, check=False)
    assert (done.returncode, done.stderr if quiet else "") == (0, ""), done.stderr
    return done.stdout


# ---------------------------------------------------------------- event loops


@pytest.mark.full
def test_no_public_coroutine_holds_up_the_event_loop_of_its_caller(store: Store, local_ray: LocalRay) -> None:
    public = {
        name
        for kind in (AsyncStore, AsyncTable)
        for name, method in inspect.getmembers(kind)
        if not name.startswith("_") and (inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method))
    }
    inner = {
        "write_all",
        "write_one",
        "pop_once",
        "agree_on_batch",
        "check_deletions",
        "put_if_absent_once",
        "read_all_pages",
        "read_all_items",
        "read_item",
        "read_page",
    }
    inner |= {"read_all_spans", "read_periods"}
    inner |= {"read_span", "count_span", "read_feed", "list_owners", "open_watch", "require_direct", "cluster_id"}
    inner |= {"read_with_version", "list_changes", "group_calls", "await_changes", "is_closed"}
    program = Path(__file__).parents[2] / "helpers" / "programs" / "loop_blocking.py"
    held: dict[str, float] = {}
    for _ in range(4):  # the machine may hold it up as well, but not each time
        told = subprocess.run(
            [sys.executable, program, NAMESPACE, local_ray.address], capture_output=True, timeout=PROGRAM_S, check=True
        )
        found = json.loads(told.stdout)
        held = {name: min(seconds, held.get(name, seconds)) for name, seconds in found.items()}
        if max(held.values()) < HELD_S:
            break
    assert held.keys() == (public - inner) | {"connect_async"}
    assert {name: seconds for name, seconds in held.items() if seconds >= HELD_S} == {}


def test_a_time_limit_on_connecting_holds_where_ray_does_not_answer(local_ray: LocalRay) -> None:
    """Also for the end of the process: what Ray still waits for must not keep it."""
    program = (
        "import asyncio, sys, time, timetier\n"
        "async def main():\n"
        "    began = time.monotonic()\n"
        "    try:\n"
        "        async with asyncio.timeout(1):\n"
        "            await timetier.connect_async(sys.argv[1])\n"
        "    except TimeoutError:\n"
        "        print(time.monotonic() - began)\n"
        "asyncio.run(main())\n"
    )
    with socket.create_server(("127.0.0.1", 0)) as mute:
        began = time.monotonic()
        waited_s = float(run(program, f"127.0.0.1:{mute.getsockname()[1]}"))
        whole_s = time.monotonic() - began
    assert waited_s < 5
    assert whole_s < waited_s + 15, "importing takes a while, but nobody waits for Ray"


# ---------------------------------------------------------------- other processes


WATCHES = """
import asyncio, sys, timetier

namespace = sys.argv[-1]
address = sys.argv[1] if len(sys.argv) > 2 else None

async def follow(owner):
    async with await timetier.connect_async(address, namespace=namespace) as store:
        table = store.table("moments")
        async with table.watch(owner) as changes:
            await table.put(owner, 2, b"y")
            async for change in changes:
                return change.value

with timetier.connect(address, namespace=namespace) as store:
    table = store.table("moments")
    table.put("outside", 1, b"x")
    print(table.get("outside", 1).value)
    with table.watch("outside") as changes:
        table.put("outside", 1, b"z")
        print(next(changes).value)
print(asyncio.run(follow("outside")))
"""


@pytest.mark.full
def test_a_program_over_ray_client_reads_writes_and_watches_and_prints_nothing_else(
    store: Store, local_ray: LocalRay
) -> None:
    assert run_over_ray_client(WATCHES, local_ray, NAMESPACE) == "b'x'\nb'z'\nb'y'\n"


@pytest.mark.full
def test_a_submitted_job_reads_writes_and_watches_and_ends(store: Store, local_ray: LocalRay) -> None:
    jobs = JobSubmissionClient(f"http://127.0.0.1:{local_ray.dashboard_port}")
    job = jobs.submit_job(entrypoint=shlex.join([sys.executable, "-c", WATCHES, NAMESPACE]))
    until(lambda: jobs.get_job_status(job).is_terminal(), "the job to end", timeout_s=PROGRAM_S)
    told = jobs.get_job_logs(job)
    assert jobs.get_job_status(job) == JobStatus.SUCCEEDED, told
    assert told.splitlines()[-3:] == ["b'x'", "b'z'", "b'y'"]


IMPORTS = """
import asyncio, sys
from timetier.actors.client.connection import connect_async

class Watcher:
    def find_spec(self, name, *_):
        if name in ("timetier.actors.nodes.storage", "timetier.actors.nodes.cache"):
            print(name.rsplit(".")[-1])

async def main():
    async with await connect_async(sys.argv[1], namespace=sys.argv[2], transport="ray") as store:
        print("connected")
        await store.table("moments").put("first", 1, b"x")
        print((await store.table("moments").get("first", 1)).value)

sys.meta_path.insert(0, Watcher())
asyncio.run(main())
"""


@pytest.mark.full
def test_no_call_over_ray_spends_its_time_on_rays_imports_of_the_nodes(store: Store, local_ray: LocalRay) -> None:
    assert run(IMPORTS, local_ray.address, NAMESPACE).split() == ["storage", "cache", "connected", "b'x'"]


def run_over_ray_client(program: str, ray: LocalRay, *arguments: str, quiet: bool = True) -> str:
    """Run a program that connects by `ray://`, and return what it prints.

    Ray forks a server for each session. gRPC's fork handlers would end one in ten of them at its start.
    """
    printed = run(program, ray.client_address, *arguments, quiet=quiet)
    log = Path(ray.temp_dir) / "r" / "session_latest" / "logs" / "ray_client_server.err"
    assert "SpecificServer started" in log.read_text()
    assert "fork() handlers" not in log.read_text()
    return printed


FORKS = """
import os, sys, timetier

def use(store, owner):
    table = store.table("moments")
    table.put(owner, 1, owner.encode())
    return table.get(owner, 1).value == owner.encode()

def in_child(work):
    sys.stdout.flush()
    pid = os.fork()
    if pid == 0:
        sys.exit(0 if work() else 2)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0

def child(depth):
    assert use(store, f"inherited {depth}") and store.sink_outlook().reason == ""
    with timetier.connect(namespace=sys.argv[2]) as again, timetier.connect(namespace=sys.argv[2]) as twice:
        good = use(again, f"child {depth}") and use(twice, f"child {depth}") and again.sink_outlook().reason == ""
    return good and (depth == int(sys.argv[3]) or in_child(lambda: child(depth + 1)))

store = timetier.connect(sys.argv[1], namespace=sys.argv[2])
print(use(store, "parent"), in_child(lambda: child(1)), use(store, "parent"))
"""


WITH_AND_WITHOUT_RAY = pytest.mark.parametrize("imports", ["", "import ray"])


@pytest.mark.full
@WITH_AND_WITHOUT_RAY
def test_a_forked_process_connects_again_and_so_does_its_child(imports: str, store: Store, local_ray: LocalRay) -> None:
    assert run(imports + FORKS, local_ray.address, NAMESPACE, "2") == "True True True\n"


@pytest.mark.full
@WITH_AND_WITHOUT_RAY
def test_a_forked_process_connects_again_over_ray_client(imports: str, store: Store, local_ray: LocalRay) -> None:
    # gRPC remarks on the fork.
    assert run_over_ray_client(imports + FORKS, local_ray, NAMESPACE, "1", quiet=not imports) == "True True True\n"


# ---------------------------------------------------------------- the program around the store


@pytest.fixture
def bare(ray_folder: Path) -> dict[str, str | None]:
    """Settings of a program that knows only the data folder."""
    unset = [name for name in os.environ if name.startswith("RAY_") or name.lower().startswith("no_")]
    return {**dict.fromkeys((*unset, "PYTHONBREAKPOINT")), "TIMETIER_DATA": str(ray_folder)}


UNCHANGED = """
import faulthandler, os, signal, sys, time, timetier
from timetier.actors.runtime.ray_session import has_stand_in

def state():
    handled = int(next(line for line in open("/proc/self/status") if line.startswith("SigCgt")).split()[1], 16)
    usual = handled & (2**31 - 1)  # the others belong to the C library
    return dict(os.environ), sys.excepthook, faulthandler.is_enabled(), usual, signal.getsignal(signal.SIGTERM)

def is_in_ray():
    assert ("ray" in sys.modules) == ("ray" in globals()), "only the program imports it"
    return ray.is_initialized() if "ray" in globals() else has_stand_in()

told = []
signal.signal(signal.SIGTERM, lambda *_: told.append("term"))
before = state()
for _ in range(2):
    first, second = (timetier.connect(sys.argv[1] or None, namespace=sys.argv[2]) for _ in range(2))
    assert state() == before, (state(), before)
    signal.raise_signal(signal.SIGTERM)
    first.close()
    assert is_in_ray()
    second.table("moments").put("host", 1_700_000_000_000_000, b"x")
    assert second.sink_outlook().reason == ""
    second.close()
    assert not is_in_ray()
    assert state() == before, (state(), before)
try:
    timetier.connect(sys.argv[1] or None, namespace="nowhere")
except timetier.Unavailable:
    print(told, is_in_ray(), state() == before)
"""


@pytest.mark.full
@pytest.mark.parametrize(("imports", "over_ray_client"), [("", False), ("import ray", False), ("import ray", True)])
def test_connecting_leaves_the_program_as_it_is_and_the_last_close_leaves_ray(
    imports: str, over_ray_client: bool, store: Store, local_ray: LocalRay, bare: dict[str, str | None]
) -> None:
    address = local_ray.client_address if over_ray_client else ""
    with recording() as proxy:
        assert (
            run(imports + UNCHANGED, address, NAMESPACE, settings=bare | proxy.as_proxy)
            == "['term', 'term'] False True\n"
        )
    assert proxy.requests == []


USES_RAY = """
import gc, sys, ray, timetier

@ray.remote(num_cpus=0)
def read(table):
    return table.get("host", 1_700_000_000_000_000).value

connect = lambda: timetier.connect(namespace=sys.argv[1])
connect().table("moments").put("host", 1_700_000_000_000_000, b"x")
gc.collect()
assert ray.is_initialized(), "a store that is only dropped stays in Ray"
with connect() as store:
    value = read.remote(store.table("moments"))
assert ray.is_initialized(), "the program uses Ray"
print(ray.get(value))
ray.shutdown()

with connect() as store:
    ray.shutdown()
    ray.init(sys.argv[2], log_to_driver=False, logging_level="ERROR")
assert ray.is_initialized(), "the program has joined Ray by itself"
connect().close()
print(ray.is_initialized())
"""


@pytest.mark.full
def test_a_program_that_uses_ray_itself_stays_in_it(store: Store, local_ray: LocalRay, ray_folder: Path) -> None:
    settings = {"TIMETIER_DATA": str(ray_folder), "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # as clients.md says
    assert run(USES_RAY, NAMESPACE, local_ray.address, settings=settings) == "b'x'\nTrue\n"


IMPORTS_RAY_LATER = """
import importlib.util, signal, sys, timetier
with timetier.connect(sys.argv[1] or None, namespace=sys.argv[2]) as store:
    table = store.table("moments")
    table.put("later", 1_700_000_000_000_000, b"x")
    assert importlib.util.find_spec("ray") and "ray" not in sys.modules
    import ray.util
    assert ray.is_initialized() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    print(ray.get(ray.remote(num_cpus=0)(lambda: table.count("later")).remote()), repr(store.sink_outlook().reason))
"""


@pytest.mark.full
@pytest.mark.parametrize("over_ray_client", [False, True])
def test_a_program_that_imports_ray_after_connecting_has_joined_it(over_ray_client, store, local_ray, bare):
    address = local_ray.client_address if over_ray_client else ""
    assert run(IMPORTS_RAY_LATER, address, NAMESPACE, settings=bare) == "1 ''\n"


HELPER_ENDS = """
import os, signal, sys, timetier
from timetier.actors.runtime import ray_session, relay_client
with timetier.connect(namespace=sys.argv[1]) as store:
    os.kill(ray_session._state().stand_in.relay()._helper.pid, signal.SIGKILL)
    while store.sink_outlook().reason:
        pass
    os.kill(helper := ray_session._state().stand_in.relay()._helper.pid, signal.SIGSTOP)
    relay_client._LOOK_UP_S = 0.1
    try:
        timetier.connect(namespace=sys.argv[1])
    except timetier.Unavailable as error:
        print(error)
    finally:
        os.kill(helper, signal.SIGCONT)
"""


@pytest.mark.full
def test_a_killed_helper_is_replaced_and_a_stuck_one_does_not_hang_connect(store, bare):
    assert run(HELPER_ENDS, NAMESPACE, settings=bare).startswith("can't connect to Ray: no response within")


WARNED = """
import sys, threading, ray, timetier
with timetier.connect(namespace=sys.argv[1]) as store:
    print([thread.name for thread in threading.enumerate() if thread.name.startswith(("ray_listen", "ray_print"))])
"""


@pytest.mark.full
def test_nothing_prints_the_warnings_of_rays_cluster(store: Store, bare: dict[str, str | None]) -> None:
    assert run(WARNED, NAMESPACE, settings=bare) == "[]\n"


FORKS_LATER = """
import os, sys, ray, timetier

def child_works():
    if os.fork() == 0:
        with timetier.connect(namespace=sys.argv[1]) as store:
            os._exit(len(store.sink_outlook().reason))
    return os.wait()[1] == 0

with timetier.connect(namespace=sys.argv[1]):
    during = child_works()
print(during, child_works())
"""


@pytest.mark.full
def test_a_forked_process_finds_the_token_also_after_its_parent_has_left_ray(
    store: Store, bare: dict[str, str | None]
) -> None:
    assert run(FORKS_LATER, NAMESPACE, settings=bare) == "True True\n"


# ---------------------------------------------------------------- pickled tables


class Worker:
    """A process of the cluster that uses what it is sent."""

    async def use(self, sent: dict[str, Any]) -> dict[str, Any]:
        import threading

        sync, opened, table = sent["table"], sent["store"], sent["async"]
        found = {
            "async": (await table.get("pickled", 1)).value,
            "iterated": [item.value async for item in table.iterate("pickled")],
            "table": (await asyncio.to_thread(sync.get, "pickled", 1)).value,
            "store": (await asyncio.to_thread(lambda: opened.table("moments").get("pickled", 1))).value,
        }
        await asyncio.to_thread(opened.close)  # it is closed for whoever has closed it
        clients = sum(thread.name == "timetier-client" for thread in threading.enumerate())
        return {**found, "connections": clients}


@pytest.mark.full
def test_tables_and_stores_connect_by_themselves_in_ray_once_a_process(store: Store, table: Table) -> None:
    table.put("pickled", 1, b"x")
    worker: Any = ray.remote(num_cpus=0)(Worker).remote()

    async def sent() -> dict[str, Any]:
        async with await connect_async(namespace=NAMESPACE) as other:
            tables = {"table": table, "store": store, "async": other.table("moments")}
            return dict(pickle.loads(pickle.dumps(tables)))

    expected = {"async": b"x", "iterated": [b"x"], "table": b"x", "store": b"x", "connections": 1}
    for _ in range(3):
        assert ray.get(worker.use.remote(asyncio.run(sent())), timeout=PROGRAM_S) == expected

    @ray.remote(num_cpus=0)
    def newest() -> bytes:
        return table.timeline("pickled").items[0].value

    assert ray.get([newest.remote() for _ in range(3)], timeout=PROGRAM_S) == [b"x"] * 3


@pytest.mark.full
def test_another_process_finds_the_cluster_of_a_pickled_table_without_being_told_where(
    store: Store, table: Table, tmp_path: Path
) -> None:
    table.put("pickled", 1, b"x")
    path = tmp_path / "table"
    path.write_bytes(pickle.dumps(table))
    program = (
        "import pickle, sys\n"
        "table = pickle.load(open(sys.argv[1], 'rb'))\n"
        "assert 'ray' not in sys.modules, 'it connects when it is used'\n"
        "print(repr(table), table.get('pickled', 1).value, pickle.loads(pickle.dumps(table)).get('pickled', 1).value)\n"
    )
    unknown: dict[str, str | None] = dict.fromkeys(
        ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH", "TIMETIER_DATA")
    )
    assert run(program, str(path), settings={**unknown, "HOME": str(tmp_path)}) == "Table('moments') b'x' b'x'\n"


def test_no_secret_travels_with_a_pickled_table(store: Store, table: Table) -> None:
    data = pickle.dumps([store, table])
    token = Path(os.environ["RAY_AUTH_TOKEN_PATH"]).read_bytes().strip()
    assert len(token) > 20
    assert token not in data
    secret = table.asynchronous.store.view.routing.topology.secret
    assert secret.encode() not in data and bytes.fromhex(secret) not in data


def test_what_belongs_to_an_event_loop_says_what_to_pickle_instead(store: Store) -> None:
    async def body() -> None:
        async with await connect_async(namespace=NAMESPACE) as other:
            with pytest.raises(InvalidRequest, match="pickle its tables"):
                pickle.dumps(other)

    asyncio.run(body())


def test_every_coroutine_of_a_table_works_on_an_unpickled_one(table: Table) -> None:
    copy = pickle.loads(pickle.dumps(table.asynchronous))
    for name, method in inspect.getmembers(AsyncTable):
        if inspect.iscoroutinefunction(method) and not name.startswith("_") and name != "write":  # it calls put_many
            assert getattr(type(copy), name) is not method, f"{name} would run on the wrong event loop"


def test_a_watch_goes_on_when_the_node_that_answers_is_killed(store: Store) -> None:
    """The last test of the file, since it harms the cluster."""
    owners = [f"owner-{number}" for number in range(20)]

    async def work() -> None:
        async with await connect_async(namespace=NAMESPACE) as opened:
            table = opened.table("watched-through-a-kill")
            written = dict.fromkeys(owners, 0)
            stop = asyncio.Event()

            async def write(owner: str) -> None:
                while not stop.is_set():
                    written[owner] = await table.put(owner, written[owner], owner.encode())
                    await asyncio.sleep(0.01)

            async with table.watch(owners) as changes:
                writers = [asyncio.create_task(write(owner)) for owner in owners]
                told: dict[str | bytes, int] = dict.fromkeys(owners, 0)
                killed = ""
                answering = subscriptions_of(opened)
                while not (stop.is_set() and told == written):
                    change = await anext(changes)
                    assert (change.kind, change.version) == ("put", told[change.owner] + 1)
                    assert change.value == str(change.owner).encode()
                    told[change.owner] = change.version
                    if not killed and min(told.values()) > 5:
                        killed = next(iter(answering._polls))
                        pids = {node["node"]: node["pid"] for node in cluster_status(NAMESPACE)["nodes"]}
                        os.kill(pids[killed], signal.SIGKILL)
                        at_kill = dict(told)
                    elif killed and not stop.is_set() and all(told[owner] > at_kill[owner] + 20 for owner in owners):
                        stop.set()
                        await asyncio.gather(*writers)
                assert changes.versions == written

    asyncio.run(asyncio.wait_for(work(), 600))
