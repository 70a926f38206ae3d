"""A lone blocking call stays in its caller's thread, and moves to the loop at the first trouble. Over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from clusters.sync_tiers import blocking_tiers
from fakes.socket_model import SECRET, SocketModel, connections_of, is_lone, until_lone
from msgspec.structs import replace
from support.seeds import seeded
from support.waiting import until
from timetier import BadValue, Batch, InvalidRequest, OutcomeUnknown, Store, Table, Unavailable, VersionConflict
from timetier.cluster.api.client import lone_calls
from timetier.cluster.api.client.sync_store import _unpickled_store
from timetier.cluster.base.support import callers, client_threads
from timetier.cluster.infra.scripting.health.suspicion import Suspicion
from timetier.cluster.infra.transports import blocking
from timetier.cluster.infra.transports.direct import NodeTls
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import Failure, Message, Ping, ReadPages, Write

Start = Callable[..., SocketModel]
CACHE = "cache-0-0"
PATIENT = {"quiet_s": 100.0}  # no node is given up on a busy machine

_numbers = itertools.count(1_000)
SHORT_CALLS: dict[str, Callable[[Table], object]] = {
    "put": lambda table: table.put("a", 1, b"x"),
    "put if absent": lambda table: table.put("a", next(_numbers), b"x", if_absent=True),
    "put_many": lambda table: table.put_many([(owner, 1, b"x") for owner in "abcdefgh"]),
    "append": lambda table: table.append("a", b"x"),
    "keyed append": lambda table: table.append("a", b"x", idempotency_key=str(next(_numbers))),
    "append_many": lambda table: table.append_many([("a", b"x"), ("b", b"y")]),
    "delete": lambda table: table.delete("a", 2),
    "pop": lambda table: (table.put("a", 3, b"x"), table.pop("a", 3)),
    "delete_many": lambda table: table.delete_many([("a", 2, b""), ("b", 2, b"")]),
    "delete_timeline": lambda table: table.delete_timeline("z"),
    "delete_range": lambda table: table.delete_range("z", before=1_700_000_000_000_000),
    "apply": lambda table: table.apply("a", Batch().append(b"x")),
    "get": lambda table: table.get("a", 1),
    "get_many": lambda table: table.get_many([("a", 1), ("b", 1)]),
    "timeline": lambda table: table.timeline("a"),
    "span": lambda table: table.timeline("a", oldest_first=True),
    "iterate": lambda table: list(table.iterate("a", limit_per_page=50)),
    "count": lambda table: table.count("a"),
    "timelines": lambda table: table.timelines(["a", "b"]),
    "feed": lambda table: table.feed(["a", "b"]),
}


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setattr(blocking, "CALLS_TO_OPEN", 1)
    with contextlib.ExitStack() as stack:

        def started(way: str = "unix", groups: int = 1, **options: Any) -> SocketModel:
            folder = Path(stack.enter_context(TemporaryDirectory()))  # short enough for sockets
            return stack.enter_context(contextlib.closing(SocketModel(folder, way, groups, **options)))

        yield started


def warm(store: Store) -> Table:
    """Return a table whose calls for the owner "a" have their connections."""
    table = store.table("moments")
    until_lone(store, lambda: (table.append("a", b"first"), table.timeline("a")))
    return table


def replicas_of(store: Store, owner: str = "a") -> list[str]:
    return store._store.view.routing.storage_order(timeline_key(b"moments", owner.encode(), 1024))


def writes_of(nodes: SocketModel, value: bytes) -> list[str]:
    """Return the nodes that have got a write of this value."""
    return [node for node, message in nodes.model.log if isinstance(message, Write) and value in message.values]


def values_in(table: Table) -> list[bytes]:
    return [item.value for item in table.iterate("a", oldest_first=True) if item.value != b"first"]


# ---------------------------------------------------------------- what stays


@pytest.mark.parametrize("way", ["unix", "tls", "compressed"])
def test_each_short_call_stays_in_its_callers_thread(start: Start, way: str) -> None:
    nodes = start(way)
    table = warm(store := nodes.open())
    for call in SHORT_CALLS.values():
        until_lone(store, lambda: call(table))  # noqa: B023
    values = [b"shrinks " * 2_000, *[seeded.randbytes(30_000) for _ in range(8)]]
    for at, value in enumerate(values):
        until_lone(store, lambda: table.put("large", at, value))  # noqa: B023
    until_lone(store, lambda: table.timeline("large"))
    assert [item.value for item in table.timeline("large").items] == values[::-1]
    assert nodes.spares() == 4


def test_so_it_does_inside_a_running_loop_which_it_leaves_alone(start: Start) -> None:
    table = warm(store := start(groups=2).open())
    owners = [str(number) for number in range(300)]

    async def body() -> None:
        until_lone(store, lambda: table.timeline("a"))
        for call in SHORT_CALLS.values():
            call(table)
        table.put_many([(owner, 1, b"x") for owner in owners])
        assert None not in table.get_many([(owner, 1) for owner in owners[:20]])
        table.delete_many([(owner, 1) for owner in owners[:2]])
        assert len(asyncio.all_tasks()) == 1
        with pytest.raises(InvalidRequest, match="another event loop"):
            await table.asynchronous.get("a", 1)

    asyncio.run(body())


@pytest.mark.medium
def test_large_values_move_to_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    acquire = asyncio.Semaphore.acquire

    async def acquire_on_loop(semaphore: asyncio.Semaphore) -> bool:
        asyncio.get_running_loop()
        return await acquire(semaphore)

    monkeypatch.setattr(asyncio.Semaphore, "acquire", acquire_on_loop)
    value = bytes(1_100_000)
    with blocking_tiers(tmp_path) as tiers:
        table = tiers.table()
        table.put("a", 1, value)
        table.put_many([("b", 1, value), ("c", 1, b"small")])
        pages = [table.timeline("a"), table.timeline("a", oldest_first=True), *table.timelines(["a", "b"])]
        items: list[Any] = [table.get("a", 1), *table.get_many([("b", 1)]), *table.feed(["a", "b"]).items]
        items += [*[page.items[0] for page in pages], table.pop("a", 1), table.pop("b", 1, idempotency_key="key")]
    assert [item.value for item in items] == [value] * 10


def test_so_it_does_in_an_unpickled_store(start: Start) -> None:
    shared = start().open()
    table = warm(store := _unpickled_store(lambda: Store.sharing(shared)))
    store.close()
    with pytest.raises(InvalidRequest, match="closed"):
        table.get("a", 1)


def test_an_answer_means_what_it_means_on_the_loop(start: Start) -> None:
    nodes = start()
    table, other = warm(store := nodes.open()), nodes.open().table("moments")

    def conflict() -> None:
        with pytest.raises(VersionConflict):
            table.put("a", 1, b"x", if_version=0)

    def stale() -> None:
        for _ in range(20):
            other.append("a", b"first")
        assert table.append("a", b"first").version == other.timeline("a").version

    until_lone(store, conflict)
    until_lone(store, stale)


def test_calls_that_overlap_share_messages(start: Start) -> None:
    nodes = start()
    table = warm(nodes.open(**PATIENT, patience_s=100.0))
    batchers = table.store._store._pages  # type: ignore[attr-defined]
    with ThreadPoolExecutor(6) as pool, nodes.holding(lambda _, message: isinstance(message, ReadPages)) as held:
        calls = [pool.submit(table.timeline, "a")]
        until(lambda: held)
        calls += [pool.submit(table.timeline, "a") for _ in range(5)]
        until(lambda: batchers.figures() == {"queued_items": 4, "batches_in_flight": 1})
    assert len({call.result().version for call in calls}) == 1
    assert [len(message.timelines) for _, message in nodes.model.log if isinstance(message, ReadPages)][-1] == 4


@pytest.mark.parametrize("is_alone", [True, False])
def test_an_iterable_is_read_in_the_callers_thread_and_may_call_the_store(
    start: Start, monkeypatch: pytest.MonkeyPatch, is_alone: bool
) -> None:
    table = warm(start().open())
    monkeypatch.setattr(callers.Callers, "is_lone", lambda _: is_alone)
    table.put("a", 1, b"copied")

    def rows() -> Iterator[tuple[str, int, bytes]]:
        item = table.get("a", 1)
        assert threading.current_thread() is caller and item is not None
        yield "b", 1, item.value

    caller = threading.current_thread()
    table.put_many(rows())
    assert table.timeline("b").items[0].value == b"copied"


def test_threads_lose_no_write_and_keep_their_order(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers.Callers, "is_lone", lambda _: True)  # safety must not depend on that
    table = warm(start().open(seen_timelines=2))

    def write(thread: int) -> None:
        for number in range(25):
            table.append(f"own {thread}", bytes([number]))
            assert table.timeline(f"own {thread}", limit=1).items[0].value == bytes([number])

    usual_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(write, range(4)))
    finally:
        sys.setswitchinterval(usual_s)
    assert [table.count(f"own {thread}") for thread in range(4)] == [25] * 4


# ---------------------------------------------------------------- trouble


@pytest.mark.parametrize("way", ["unix", "tls"])
def test_a_late_request_is_not_sent_again_and_its_connection_serves_on(start: Start, way: str) -> None:
    nodes = start(way)
    table = warm(store := nodes.open(attempt_timeout_s=100.0))
    idle, first = connections_of(store).idle, replicas_of(store)[0]
    connection = idle[first]
    nodes.model.log.clear()
    with ThreadPoolExecutor(1) as pool:
        with nodes.holding(lambda _, message: isinstance(message, Write)):
            call = pool.submit(table.append, "a", b"late")
            until(lambda: (first, Ping()) in nodes.model.log)
        assert call.result().version == table.timeline("a").version
    assert writes_of(nodes, b"late") == [first] and idle[first] is connection


def test_a_silent_node_is_left_and_calls_to_the_others_stay(start: Start) -> None:
    nodes = start()
    table = warm(store := nodes.open(attempt_timeout_s=0.2))
    first, second, _ = replicas_of(store)
    nodes.model.log.clear()
    with pytest.MonkeyPatch.context() as patch, nodes.holding(lambda node, _: node == first):
        patch.setattr("timetier.cluster.infra.scripting.drive.is_at_work", lambda *_: False)  # it is in this process
        table.append("a", b"moved")
        assert writes_of(nodes, b"moved")[:2] == [first, second]
        until_lone(store, lambda: (table.append("a", b"first"), table.timeline("a")))
        assert store._store.view.is_suspect(first)
    assert values_in(table) == [b"moved"]


def test_a_node_that_ends_during_a_write_leaves_it_to_the_next_with_the_same_id(start: Start) -> None:
    nodes = start()
    table = warm(store := nodes.open())
    first = replicas_of(store)[0]

    async def apply_and_end(node: str, message: Message) -> None:
        if node == first and isinstance(message, Write):
            nodes.model.answer(message)
            for member in list(nodes.servers[first].members):
                member.close("it has ended")

    nodes.model.fault = apply_and_end
    table.append("a", b"once")
    assert len(writes_of(nodes, b"once")) == 2 and values_in(table) == [b"once"]


def test_a_write_to_nodes_that_had_ended_is_known_not_to_be_applied(start: Start) -> None:
    nodes = start()
    table = warm(store := nodes.open(timeout_s=0.2))
    for server in nodes.servers.values():
        nodes.thread.run(server.stop())
    until(lambda: not connections_of(store).idle)
    with pytest.raises(Unavailable, match="not applied"):
        table.append("a", b"x")


def test_a_connection_that_its_node_has_closed_costs_no_suspicion(start: Start) -> None:
    nodes = start()
    table = warm(store := nodes.open(**PATIENT))

    async def close_spares() -> None:
        for spare in [spare for server in nodes.servers.values() for spare in server.spares]:
            spare.close("for a test")
            await spare.ended

    nodes.thread.run(close_spares())
    table.append("a", b"once")
    assert values_in(table) == [b"once"] and store._store.view.all_well
    warm(store)


def test_only_the_loop_changes_what_is_known_of_nodes(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = start()
    table = warm(store := nodes.open(**PATIENT, suspect_s=0.01))
    failures = [Failure("Unavailable", "broken"), Failure("Unavailable", "starts", {"retry_after_s": 0.01})]
    events: dict[str, set[threading.Thread]] = {"suspect": set(), "rest": set(), "trust": set()}

    async def fail(_: str, message: Message) -> Message | None:
        return failures.pop() if failures and isinstance(message, Write) else None

    for name, method in [(name, getattr(Suspicion, name)) for name in events]:

        def noted(*arguments: Any, name: str = name, method: Any = method) -> None:
            events[name].add(threading.current_thread())
            method(*arguments)

        monkeypatch.setattr(Suspicion, name, noted)
    nodes.model.fault = fail
    table.append("a", b"third node")
    nodes.model.epoch_needed, source = 2, store._store._topology_poller._source  # type: ignore[attr-defined]
    source.later = replace(nodes.topology, epoch=2)
    table.append("a", b"next epoch")
    until(lambda: events["trust"])
    assert values_in(table) == [b"third node", b"next epoch"]
    assert all(threads == {store._thread._thread} for threads in events.values())  # type: ignore[union-attr]


@pytest.mark.long
def test_a_node_that_is_slow_for_lone_calls_is_avoided_and_taken_back(start: Start) -> None:
    nodes = start()
    table = warm(store := nodes.open(**PATIENT))
    first, view = replicas_of(store)[0], store._store.view

    async def delay(node: str, _: Message) -> None:
        await asyncio.sleep(0.03 if node == first else 0)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lone_calls, "WAIT_S", 100.0)
        for name, value in {"HOLD_S": 0.0, "RETURN_S": 0.01, "LEAST_SPAN_S": 0.0, "ROUNDS_VALID_S": 0.7}.items():
            patch.setattr(f"timetier.cluster.infra.scripting.health.slow_nodes.{name}", value)
        patch.setattr("timetier.cluster.infra.scripting.health.speed_watch.IDLE_S", 0.4)
        nodes.model.fault = delay
        until(lambda: table.append("a", b"first") and view.is_suspect(first), "it is avoided", 60)
        nodes.model.fault = None
        until(lambda: table.append("a", b"first") and view.is_well(first), "it is back", 60)


@pytest.mark.parametrize("wait_s", [0.0, 100.0], ids=["moved", "in its thread"])
@pytest.mark.parametrize(("name", "error"), [("append", OutcomeUnknown), ("timeline", Unavailable)])
def test_closing_ends_a_call(
    start: Start, monkeypatch: pytest.MonkeyPatch, wait_s: float, name: str, error: type[Exception]
) -> None:
    nodes = start()
    table = warm(store := nodes.open(**PATIENT))
    wait = blocking.BlockingConnection.wait

    def wait_for_close(connection: blocking.BlockingConnection, _: float) -> Any:
        closed.wait(wait_s)
        return wait(connection, 0.0)

    closed = threading.Event()
    monkeypatch.setattr(blocking.BlockingConnection, "wait", wait_for_close)
    with ThreadPoolExecutor(1) as pool, nodes.holding(lambda *_: True) as held:
        call = pool.submit(SHORT_CALLS[name], table)
        until(lambda: held and (wait_s or store._store._lone._moved))  # type: ignore[attr-defined]
        store.close()
        closed.set()
        with pytest.raises(error, match="closed"):
            call.result()
        until(lambda: not any(server.members for server in nodes.servers.values()))


# ---------------------------------------------------------------- connections


def test_only_a_client_that_calls_often_gets_a_connection_and_an_idle_one_closes(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "CALLS_TO_OPEN", 8)
    nodes = start()
    table = (store := nodes.open()).table("moments")
    for _ in range(7):
        table.timeline("a")
    assert not connections_of(store)._tasks.running and not nodes.spares()
    until_lone(store, lambda: table.timeline("a"))

    async def end_period() -> None:
        connections_of(store)._end_period()

    store.run(end_period())
    assert CACHE in connections_of(store).idle
    monkeypatch.setattr(blocking, "IDLE_S", 0.01)
    table.timeline("a")
    store.run(end_period())
    until(lambda: not nodes.spares() and connections_of(store)._timer is None)


def test_a_connection_counts_towards_the_limit_but_keeps_no_client_out(start: Start) -> None:
    nodes = start(max_connections=2)
    table = warm(first := nodes.open())
    server = nodes.servers[CACHE]
    assert len(server.clients) == 2
    nodes.open().table("moments").timeline("a")
    assert len(server.clients) == 2 and not server.spares
    until(lambda: not is_lone(first, lambda: table.timeline("a")) and server.counters.totals["connections"] > 3)
    until(lambda: not server.strangers and not connections_of(first)._tasks.running)
    assert not server.spares and not server.counters.totals["refused_clients"] and first._store.view.all_well


def test_nodes_that_may_be_of_the_previous_release_get_no_second_connection(start: Start) -> None:
    nodes = start()
    nodes.topology = replace(nodes.topology, cluster_version=7)
    table = (store := nodes.open()).table("moments")
    assert [table.append("a", b"x").version for _ in range(5)] == [1, 2, 3, 4, 5]
    assert not connections_of(store)._missed and not connections_of(store)._open


def test_a_new_secret_ends_the_connections_of_the_old_one(start: Start) -> None:
    nodes = start()
    warm(store := nodes.open())

    async def accept() -> None:
        for server in nodes.servers.values():
            server.accept(SECRET[::-1], SECRET)

    async def use() -> None:
        store._store.transport.use_secret(SECRET[::-1])  # type: ignore[attr-defined]

    nodes.thread.run(accept())
    store.run(use())
    until(lambda: not any(server.former_connections() for server in nodes.servers.values()))
    warm(store)


@pytest.mark.parametrize("fault", ["authority", "name"])
def test_a_connection_checks_the_certificate(start: Start, fault: str) -> None:
    nodes = start("tls")
    table = (store := nodes.open()).table("moments")
    store.run(table.asynchronous.timeline("a"))
    transport = connections_of(store)._transport
    assert transport.tls is not None
    stranger = NodeTls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    transport.tls = stranger if fault == "authority" else transport.tls._replace(name="another.example")
    table.timeline("a")
    until(lambda: connections_of(store)._missed and not connections_of(store)._tasks.running)
    assert not connections_of(store).idle and not nodes.spares()


# ---------------------------------------------------------------- signals and forks


def at_step(step: int, handler: Callable[[], object], call: Callable[[], object]) -> bool:
    """Python runs signal handlers when a function begins, and when a built-in returns. Return whether it has run."""
    steps = itertools.count()

    def hook(_: object, event: str, __: object) -> None:
        if event in ("call", "c_return") and next(steps) == step:
            sys.setprofile(None)
            handler()

    try:
        sys.setprofile(hook)
        call()
    finally:
        sys.setprofile(None)
    return next(steps) > step


def interrupt() -> None:
    raise TimeoutError  # an `OSError`, and an `Exception`


WAYS = ["unix", pytest.param("tls", marks=pytest.mark.full)]


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ["append", "timeline"])
def test_an_exception_may_come_at_each_step(start: Start, way: str, name: str) -> None:
    nodes = start(way)
    table = (store := nodes.open(**PATIENT)).table("moments", values="json", bad_values="return")
    step = 0
    calls = {"append": lambda: table.append("a", step), "timeline": lambda: table.timeline("a", limit=2)}
    for step in itertools.count():
        until_lone(store, lambda: (table.append("a", None), table.timeline("a", limit=1)))
        try:
            assert not at_step(step, interrupt, calls[name]), f"swallowed at step {step}"
        except TimeoutError:
            callers = table.store._store._callers  # type: ignore[attr-defined]
            assert not (callers.threads or callers._calls)
            version = table.append("b", step).version
            assert table.timeline("b", limit=1).items[0][1::2] == (step, version), "the answer of another call"
        else:
            break
    written = [item.value for item in table.iterate("a") if item.value is not None]
    assert step > 100 and len(set(written)) == len(written)
    assert not any(isinstance(value, BadValue) for value in written)
    until(lambda: nodes.spares() <= 4)


@pytest.mark.medium
@pytest.mark.parametrize("way", WAYS)
def test_a_handler_may_call_the_store_at_each_step(start: Start, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    monkeypatch.setattr(callers, "_CROWDED_S", 0.0)
    table = warm(store := start(way).open(**PATIENT))
    for step in itertools.count():
        until_lone(store, lambda: table.append("a", b"first"))
        if not at_step(step, lambda: table.append("a", b"inner"), lambda: table.append("a", b"outer")):
            break
    values = values_in(table)
    assert step > 100 and (values.count(b"inner"), values.count(b"outer")) == (step, step + 1)


def test_a_signal_ends_the_wait_for_a_node(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = start()
    table = warm(store := nodes.open(**PATIENT))
    monkeypatch.setattr(lone_calls, "WAIT_S", 2.0)
    caller = threading.get_ident()

    def hold(*_: object) -> bool:
        signal.pthread_kill(caller, signal.SIGUSR2)
        return True

    former = signal.signal(signal.SIGUSR2, signal.default_int_handler)
    try:
        with nodes.holding(hold), pytest.raises(KeyboardInterrupt):
            table.timeline("a")
    finally:
        signal.signal(signal.SIGUSR2, former)
    assert table.timeline("nobody").items == []
    warm(store)
    until(lambda: len(nodes.servers[CACHE].spares) == 1)


@contextlib.contextmanager
def as_child() -> Iterator[None]:
    """End this process with the block."""
    try:
        yield
        os._exit(0)
    finally:
        os._exit(1)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("way", ["unix", "tls"])
def test_a_child_that_is_forked_during_a_call_has_its_own_connections(start: Start, way: str) -> None:
    nodes = start(way)
    table = warm(store := nodes.open(**PATIENT))
    with ThreadPoolExecutor(1) as pool:
        with nodes.holding(lambda _, message: b"parent" in getattr(message, "values", ())) as held:
            call = pool.submit(table.append, "a", b"parent")
            until(lambda: held)
            if not (child := os.fork()):
                with as_child():
                    warm(store).append("a", b"child")
                    store.close()
            assert os.waitpid(child, 0)[1] == 0
        call.result()
    assert values_in(table) == [b"child", b"parent"] and CACHE in connections_of(store).idle


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_the_child_of_a_signal_handler_leaves_the_response_to_its_parent(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = start()
    table = warm(nodes.open(**PATIENT))
    wait, parent = blocking.BlockingConnection.wait, os.getpid()

    def fork_and_wait(connection: blocking.BlockingConnection, _: float) -> Any:
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
        return wait(connection, blocking.monotonic() + 60)  # type: ignore[attr-defined]

    with monkeypatch.context() as patch:
        patch.setattr(blocking.BlockingConnection, "wait", fork_and_wait)
        try:
            table.append("a", b"once")
        except InvalidRequest as error:
            assert os.getpid() != parent
            os._exit("before a fork" not in error.message)
        finally:
            if os.getpid() != parent:
                os._exit(1)
    assert len(writes_of(nodes, b"once")) == 1


def test_a_fork_waits_for_a_caller_in_openssl_and_keeps_others_out() -> None:
    entered, may_leave, order = threading.Event(), threading.Event(), []

    def work() -> None:
        entered.set()
        may_leave.wait()
        order.append("left")

    def fork() -> None:
        client_threads._before_fork()
        order.append("forked")
        client_threads._after_fork()

    with ThreadPoolExecutor(2) as pool:
        pool.submit(client_threads.unless_forking, work)
        entered.wait()
        pool.submit(fork)
        until(lambda: client_threads.unless_forking(lambda: True) is None)
        may_leave.set()
    assert order == ["left", "forked"] and client_threads.unless_forking(lambda: True)
