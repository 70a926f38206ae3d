"""`Table.consume` on a local store, directly and through its gateway."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
import timetier
from support.copies import Copy, apply_change, copy_of
from support.local_stores import local_in_this_process
from support.seeds import seeded
from timetier import BadValue, Batch, Change, Forbidden, InvalidRequest, Unauthorized
from timetier.actors.monitoring.alarms import alarms_of
from timetier.actors.monitoring.cluster_metrics import ClusterMetrics
from timetier.cluster.access.consumers import behind, group_calls, groups
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.access.consumers.lag import measure_groups
from timetier.cluster.api.client.consumers import backlogs, worker
from timetier.cluster.api.client.sync_store import run_script
from timetier.cluster.api.http.gateway.rights import Rights
from timetier.cluster.api.http.gateway.tokens import create_token, revoke_token
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.nodes.replica.state.journal import Journal
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.filterwarnings("ignore:timestamp=:UserWarning")  # these lie in 1970

MAX_WAIT_S = 120.0
SHORT_LOG = {"log_keep_entries": 16, "request_id_entries": 8}
CONFIG = {"buckets": 64, "storage": SHORT_LOG, "default_table": {"cold_after": "1d", "window": "1d"}}
DAY_US = 86_400_000_000


@pytest.fixture
def local(monkeypatch: pytest.MonkeyPatch) -> Iterator[timetier.LocalStore]:
    monkeypatch.setattr(group_calls, "FIRST_RETRY_S", 0.02)
    with local_in_this_process(config=CONFIG) as store:  # tests patch its nodes and its gateway
        yield store


@pytest.fixture(params=["direct", "http"])
def store(request: pytest.FixtureRequest, local: timetier.LocalStore) -> Iterator[timetier.Store]:
    if request.param == "direct":
        yield local
    else:
        with timetier.connect(local.gateway().url, token=local.gateway().token) as remote:
            yield remote


def consume(table: timetier.Table[Any], group: str = "g", **options: Any) -> timetier.Consumer[Any]:
    return table.consume(group, **{"timeout_s": MAX_WAIT_S, **options})


def drain(consumer: timetier.Consumer[Any], count: int) -> list[Change[Any]]:
    """Do work until it has had that many changes."""
    changes: list[Change[Any]] = []
    while len(changes) < count:
        work = next(consumer)
        changes += work.changes
        work.done()
    return changes


def values_by_owner(changes: list[Change[Any]]) -> dict[str | bytes, list[Any]]:
    found = defaultdict(list)
    for change in changes:
        found[change.owner].append(change.value)
    return dict(found)


def lag_of(local: timetier.Store) -> Any:
    (lag,) = run_script(local, measure_groups)
    return lag


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + MAX_WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def calls_of(monkeypatch: pytest.MonkeyPatch, kind: type, name: str) -> list[tuple[Any, ...]]:
    """Return a list that grows by the arguments of each call of a method."""
    calls, method = [], getattr(kind, name)

    def noting(*given: Any) -> Any:
        calls.append(given)
        return method(*given)

    monkeypatch.setattr(kind, name, noting)
    return calls


@contextmanager
def working(table: timetier.Table[Any], handle: Callable[[timetier.Work[Any]], None], **options: Any) -> Iterator[Any]:
    """Run a worker in a thread."""
    consumer = table.consume("g", **options)

    def handle_all() -> None:
        for work in consumer:
            handle(work)

    thread = threading.Thread(target=handle_all)
    thread.start()
    try:
        yield consumer
    finally:
        consumer.close()
        thread.join()


# ------------------------------------------------------------ one worker


@pytest.mark.medium
def test_all_kinds_of_changes_come_once_in_order_and_a_group_goes_on_where_it_was(store: timetier.Store) -> None:
    table = store.table("t")
    table.put_many([("a", 1, b"1"), ("a", 2, b"2", "x"), (b"\xff", 1, b"\xfe")])
    with consume(table) as consumer:
        assert values_by_owner(drain(consumer, 3)) == {"a": [b"1", b"2"], b"\xff": [b"\xfe"]}
        with table.watch("a") as watch:
            table.delete("a", 1)
            table.apply("a", Batch().put(5, b"5").append(b"6"))
            assert drain(consumer, 3) == [next(watch) for _ in range(3)]
            table.delete_range("a", before=4)
            assert drain(consumer, 1) == [next(watch)]
    table.delete_timeline("a")
    with consume(table) as consumer:
        assert [(one.kind, one.version) for one in drain(consumer, 1)] == [("clear", 5)]
    with consume(table, timeout_s=0.1) as consumer, pytest.raises(TimeoutError, match="it can continue"):
        next(consumer)
    assert list(consumer) == []


@pytest.mark.medium
def test_a_group_from_now_skips_what_is_there_and_groups_are_independent(
    store: timetier.Store, local: timetier.Store
) -> None:
    table = store.table("t", values="json")
    table.append_many([(f"owner-{number}", {"old": number}) for number in range(300)])
    consume(table, "new", start="now").close()
    table.append("owner-7", {"new": 7})
    with consume(table, "new") as new, consume(table, "all") as everything:
        assert values_by_owner(drain(new, 1)) == {"owner-7": [{"new": 7}]}
        assert values_by_owner(drain(everything, 301))["owner-7"] == [{"old": 7}, {"new": 7}]
    assert [(lag["group"], lag["owners"]) for lag in run_script(local, measure_groups)] == [("all", 0), ("new", 0)]


@pytest.mark.medium
def test_a_failing_owner_holds_up_only_itself_and_pauses_ever_longer(
    store: timetier.Store, local: timetier.Store
) -> None:
    table = store.table("t", values="json")
    store.table("t").append("bad", b"no JSON")
    table.append_many([("bad", 2), ("good", 1)])
    tried, good = [], []
    with consume(table) as consumer:
        for work in consumer:
            try:
                good += [change.value for change in work.changes]
            except BadValue:
                tried.append((work.failures, time.monotonic()))
                table.append("good", len(tried) + 1)
            else:
                work.done()
            if len(good) == 6:
                break
    assert good == [1, 2, 3, 4, 5, 6] and [failures for failures, _ in tried[:5]] == [0, 1, 2, 3, 4]
    assert all(tried[n + 1][1] - tried[n][1] >= 0.02 * 2**n for n in range(4))
    lag = lag_of(local)
    assert lag["failing_owners"] == [{"owner": "bad", "failures": len(tried)}] and lag["workers"] == 0
    with consume(store.table("t")) as consumer:  # its cursor has passed that owner
        work = next(work for work in consumer if work.owner == "bad")
        assert work.failures == len(tried) and [change.value for change in work.changes] == [b"no JSON", b"2"]
        work.done()
    assert lag_of(local)["failing"] == 0


def test_an_exception_that_leaves_the_loop_counts_as_a_failure_and_frees_the_shares(local: timetier.Store) -> None:
    table = local.table("t")
    table.append("a", b"1")

    def fail() -> None:
        for _ in consume(table):
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    eventually(lambda: (lag_of(local)["workers"], lag_of(local)["failing"]) == (0, 1))


def test_tasks_work_on_several_owners_at_once_but_never_twice_on_one() -> None:
    async def scenario() -> None:
        async with await timetier.local_async(config=CONFIG) as store:
            table, in_hand, most = store.table("t"), set(), 0
            done: list[Change[Any]] = []

            async def handle(work: timetier.AsyncWork[bytes]) -> None:
                nonlocal most
                assert work.owner not in in_hand
                in_hand.add(work.owner)
                most = max(most, len(in_hand))
                await asyncio.sleep(0.02)
                in_hand.remove(work.owner)
                if work.owner != "owner-0" or work.failures:  # else it is dropped, as by an exception
                    done.extend(work.changes)
                    await work.done(wait=work.owner == "owner-1")
                if len(done) == 50:
                    await consumer.aclose()

            async def write() -> None:
                for value in range(5):
                    await table.append_many([(f"owner-{number}", b"%d" % value) for number in range(10)])
                    await asyncio.sleep(0.01)

            async with asyncio.TaskGroup() as tasks, table.consume("g", concurrency=4) as consumer:
                tasks.create_task(write())
                async for work in consumer:
                    tasks.create_task(handle(work))
                    del work
            assert most == 4
            assert list(values_by_owner(done).values()) == [[b"0", b"1", b"2", b"3", b"4"]] * 10

    asyncio.run(asyncio.wait_for(scenario(), MAX_WAIT_S))


@pytest.mark.medium
def test_the_key_of_a_change_makes_its_effect_happen_once(store: timetier.Store) -> None:
    questions, answers = store.table("t", values="text"), store.table("answers", values="text")
    questions.append("room", "first?")
    with consume(questions) as consumer:
        work = next(consumer)
        first = answers.append("room", "yes", idempotency_key=work.key(work.changes[0]))
        questions.append("room", "second?")
        work.retry()
        while len((work := next(consumer)).changes) < 2:
            work.retry()
        keys = [work.key(change) for change in work.changes]
        assert answers.append("room", "no", idempotency_key=keys[0]) == first
        answers.append("room", "maybe", idempotency_key=keys[1])
        answers.append("room", "or not", idempotency_key=work.key(work.changes[1], "more"))
    assert [key.differed for key in keys] == [True, False]
    assert [item.value for item in answers.iterate("room", oldest_first=True)] == ["yes", "maybe", "or not"]


@pytest.mark.medium
def test_large_values_come_whole_and_expired_items_not_at_all(store: timetier.Store, local: Any) -> None:
    table, large = store.table("t"), seeded.randbytes(3 << 20)
    table.append("a", b"recent")
    table.put("b", 1_000 * DAY_US, b"expired")
    local.set_policy("t", retention="10d")
    local.sink()
    table.append("a", large)
    with consume(table, timeout_s=0.05) as consumer:
        changes = []
        while lag_of(local)["owners"]:
            with suppress(TimeoutError):
                work = next(consumer)
                changes += work.changes
                work.done()
    assert values_by_owner(changes) == {"a": [b"recent", large]}


# ------------------------------------------------------------ beyond the log


@pytest.mark.long
def test_after_a_long_absence_every_item_that_exists_comes_once_by_version_also_from_cold_blocks(
    store: timetier.Store, local: timetier.LocalStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name, value in ((backlogs, "KEYS_IN_MEMORY", 60), (backlogs, "PAGE_ITEMS", 40)):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(backlogs, "BATCH_CHANGES", 25)
    monkeypatch.setattr(worker, "BACKLOGS_AT_ONCE", 1)
    table, start = store.table("t"), 19_000 * DAY_US
    table.put_many([("long", start + day * DAY_US, b"years ago") for day in range(600)])
    local.sink(before=start + 600 * DAY_US, by_event_time=True)
    consume(table, start="now").close()

    expected: dict[str | bytes, list[bytes]] = {"long": [], "other": [], "short": []}
    for number in range(300):
        # Some are late, and lie among the old ones.
        at = start + (number * DAY_US + 1 if number % 100 == 50 else 700 * DAY_US + number * DAY_US // 50)
        owners = ["long", "other", "short"][: 3 if number < 40 else 2]
        table.put_many([(owner, at, b"%d" % number) for owner in owners])
        for owner in owners:
            expected[owner].append(b"%d" % number)
    table.delete("long", start + 700 * DAY_US)
    del expected["long"][0]
    local.sink(before=start + 703 * DAY_US, by_event_time=True)
    spans = store._store.group_calls("t", "g").later_spans
    eventually(lambda: len(store.run(spans(b"long", 1, 1))) >= 4)  # until they are evicted, the late rows make one span
    local.advance_clock("4d")  # no change is kept for so long

    read, read_span = Counter[bytes](), type(store._store).read_span

    async def counting(*arguments: Any, **options: Any) -> Any:
        page = await read_span(*arguments, **options)
        read.update(item.value for item in page.items)
        return page

    monkeypatch.setattr(store._store, "read_span", lambda *arguments: counting(store._store, *arguments))
    changes: list[Change[Any]] = []
    with consume(table) as consumer:
        while len(changes) < sum(map(len, expected.values())):
            work = next(consumer)
            assert work.missed_deletions == (work.owner == "long" and work.changes[0].kind == "clear_range")
            changes += [] if work.missed_deletions else work.changes
            work.done()
        assert values_by_owner(changes) == expected
        assert read[b"years ago"] < 30, "only the windows with late items were read"
        table.append("long", b"live again")
        while not (work := next(consumer)).changes:
            work.done()
        assert not work.missed_deletions and [change.value for change in work.changes] == [b"live again"]


@pytest.mark.medium
def test_a_copy_ends_right_beyond_the_log_with_a_new_worker_for_each_step(
    store: timetier.Store, local: timetier.LocalStore
) -> None:
    table, start, copies = store.table("t"), 19_000 * DAY_US, defaultdict[Any, Copy](dict)

    def step(**options: Any) -> list[Change[Any]]:
        with consume(table, drain=True, **options) as consumer:
            for work in consumer:
                with work:
                    for change in work.changes:
                        apply_change(copies[work.owner], change)
                    return work.changes
        return []

    table.put_many([(owner, start + at, b"done") for owner in ("ann", "bob", "eve") for at in range(120)])
    while step():
        pass
    for at in range(0, 120, 3):
        table.delete("ann", start + at)
    table.delete_timeline("bob")
    table.put("bob", start, b"new")
    local.erase_owner("eve")
    local.sink(before=start + DAY_US, by_event_time=True, purge=True)
    told = [change for changes in iter(lambda: step(max_changes=25), []) for change in changes]
    assert copies == {owner: copy_of(table.iterate(owner)) for owner in ("ann", "bob", "eve")}
    assert [change.value for change in told if change.kind == "put"] == [b"new"]


def test_a_group_that_comes_back_after_a_weekend_is_told_only_what_has_changed(
    local: timetier.LocalStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = local.table("t")
    table.append_many([(f"owner-{number}", b"old") for number in range(200)])
    consume(table, start="now").close()
    table.append("owner-1", b"on Friday")
    trims = calls_of(monkeypatch, Journal, "_old_enough")
    for _ in range(3):
        local.advance_clock("1d")
        trims.clear()
        eventually(lambda: len(trims) >= 2)
    assert 2.9 < lag_of(local)["lag_s"] / 86_400 < 3.1
    told = calls_of(monkeypatch, behind.OwnersBehind, "add_changed")
    with consume(table) as consumer:
        assert values_by_owner(drain(consumer, 1)) == {"owner-1": [b"on Friday"]}
    assert {name for given in told for name, _ in given[1]} == {b"owner-1"}


@pytest.mark.medium
def test_an_erased_owner_is_told_and_then_no_state_of_the_group_has_its_name(local: timetier.LocalStore) -> None:
    table = local.table("t")
    table.append("secret-name", b"secret value")
    with consume(table) as consumer:
        next(consumer).retry()
        table.delete_timeline("secret-name")
    assert b"secret-name" in state_of(local) and b"secret value" not in state_of(local)
    local.sink(purge=True)
    with consume(table) as consumer:
        work = next(consumer)
        assert (work.owner, [change.kind for change in work.changes]) == ("secret-name", ["clear"])
        work.done()
    assert b"secret" not in state_of(local)


def state_of(local: timetier.LocalStore) -> bytes:
    """Return the ids and values of all items in which groups keep their state."""
    store = local._store
    owners = local.run(store.list_owners(b"_consumers", b"", None, 1_000)).owners
    timelines = [timeline_key(b"_consumers", os.fsencode(one.owner), store.buckets) for one in owners]
    pages = [local.run(store.read_page(timeline, b"", 1_000)) for timeline in timelines]
    return b" ".join(item.id + item.value for page in pages for item in page.items)


# ------------------------------------------------------------ several workers


@pytest.mark.medium
def test_workers_that_come_and_go_share_the_owners_and_do_nothing_twice(store: timetier.Store) -> None:
    table, done, by = store.table("t"), list[Change[Any]](), Counter[str]()
    rounds = 0

    def worker(name: str) -> Any:
        def handle(work: timetier.Work[bytes]) -> None:
            done.extend(work.changes)
            by[name] += 1
            work.done(wait=name == "first")

        return working(table, handle)

    def write(until: Callable[[], object]) -> None:
        nonlocal rounds
        while not until():
            table.append_many([(f"owner-{number}", b"%d" % rounds) for number in range(30)])
            rounds += 1
        eventually(lambda: len(done) >= 30 * rounds)

    with worker("first"):
        write(lambda: by["first"])
        with worker("second"), worker("third"):
            write(lambda: min(by["second"], by["third"]) > 10)
        before = rounds
        write(lambda: rounds > before + 2)
    assert list(values_by_owner(done).values()) == [[b"%d" % number for number in range(rounds)]] * 30


@pytest.mark.medium
def test_a_slow_owner_holds_up_only_itself(store: timetier.Store) -> None:
    table, done = store.table("t"), list[Change[Any]]()
    table.append("slow", b"1")

    def handle(work: timetier.Work[bytes]) -> None:
        done.extend(work.changes)
        work.done()

    with consume(table, takeover_s=6) as first:
        slow = next(first)
        with working(table, handle):
            table.append_many([("slow", b"2"), *[(f"owner-{number}", b"1") for number in range(200)]])
            eventually(lambda: len(done) >= 200)
            assert "slow" not in values_by_owner(done)
            slow.done()
            eventually(lambda: len(done) == 201)
    assert values_by_owner(done)["slow"] == [b"2"]


WORKER = """
import sys, timetier
for work in timetier.connect().table("t").consume("g", takeover_s=float(sys.argv[1])):
    print(work.changes[-1].version, flush=True)
    input()
    work.done()
    print("done", flush=True)
"""


@pytest.mark.long
def test_the_share_of_a_paused_process_moves_on_and_it_cannot_move_a_position_back(local: timetier.LocalStore) -> None:
    table, pipe = local.table("t"), subprocess.PIPE
    table.append("a", b"1")
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    environment["TIMETIER_DATA"] = str(local.folder)
    paused: Any
    with subprocess.Popen([sys.executable, "-c", WORKER, "2"], stdin=pipe, stdout=pipe, env=environment) as paused:
        try:
            assert paused.stdout.readline() == b"1\n"
            paused.send_signal(signal.SIGSTOP)
            table.append("a", b"2")
            with consume(table) as consumer:
                assert values_by_owner(drain(consumer, 2)) == {"a": [b"1", b"2"]}
            paused.send_signal(signal.SIGCONT)
            os.write(paused.stdin.fileno(), b"\n")
            assert paused.stdout.readline() == b"done\n"
            assert lag_of(local)["owners"] == 0
            table.append("a", b"3")
            assert paused.stdout.readline() == b"3\n"
            os.write(paused.stdin.fileno(), b"\n")
            assert paused.stdout.readline() == b"done\n"
        finally:
            paused.kill()
    table.append("a", b"4")
    with consume(table) as consumer:
        assert values_by_owner(drain(consumer, 1)) == {"a": [b"4"]}


@pytest.mark.medium
def test_an_idle_worker_waits_and_is_woken(
    store: timetier.Store, local: timetier.LocalStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = store.table("t")
    table.append("a", b"1")
    with consume(table, takeover_s=3_600) as consumer:
        drain(consumer, 1)
        cursor = table.changes(table.changes().cursor).cursor
        time.sleep(0.2)
        reads = calls_of(monkeypatch, Journal, "read")
        for _ in range(20):
            local.table("another").append("a", b"of no interest")
        assert table.changes(cursor, wait_s=0.7).changed in ([], [("a", 1)])
        assert len(reads) < 10
        threading.Timer(0.1, table.append, ("a", b"2")).start()
        began = time.monotonic()
        while (page := table.changes(cursor, wait_s=MAX_WAIT_S)).changed != [("a", 2)]:
            cursor = page.cursor
        assert drain(consumer, 1)[0].value == b"2" and time.monotonic() - began < 15, "no time-out has woken them"


# ------------------------------------------------------------ operators, and wrong input


@pytest.mark.medium
def test_a_reset_reaches_a_running_worker_and_gives_new_keys(store: timetier.Store, local: timetier.Store) -> None:
    table = store.table("t")
    table.append("a", b"1")
    with consume(table) as consumer:
        before = next(consumer)
        run_script(local, lambda view: Group(view, "t", "g").reset("all"))
        before.done()
        again = next(consumer)
        assert again.changes == before.changes and again.key(again.changes[0]) != before.key(before.changes[0])
        table.append("a", b"skipped")
        run_script(local, lambda view: Group(view, "t", "g").reset("now"))
        again.done()
        table.append("a", b"3")
        assert values_by_owner(drain(consumer, 1)) == {"a": [b"3"]}


@pytest.mark.medium
def test_a_group_goes_with_its_table(store: timetier.Store, local: timetier.LocalStore, caplog: Any) -> None:
    table = store.table("t")
    table.append_many([("a", b"1"), ("b", b"1")])
    with consume(table) as consumer:
        next(consumer).retry()
        work = next(consumer)
        store.drop_table("t")
        for call in (work.done, consumer.__next__):
            with pytest.raises(
                InvalidRequest, match="has no group 'g' any more: it was removed, its table was dropped"
            ):
                call()
    assert state_of(local) == b"" and not [one for one in caplog.records if one.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *[({"group": name}, "group=.*use 1 to 64") for name in ("", "a/b", "..", "x" * 65, "ü", None, b"g")],
        ({"start": "beginning"}, "'all' or 'now'"),
        ({"max_changes": 0}, "1 or more"),
        ({"drain": "yes"}, "True or False"),
        ({"concurrency": 0}, "1 to 1000"),
        ({"takeover_s": float("nan")}, "0.5 to 3600"),
        ({"timeout_s": -1}, "timeout_s=-1"),
    ],
)
def test_wrong_arguments(options: dict[str, Any], message: str) -> None:
    table = timetier.AsyncTable.__new__(timetier.AsyncTable)
    with pytest.raises(InvalidRequest, match=message):
        table.consume(**{"group": "g", **options})


def test_work_ends_once_and_groups_are_limited(local: timetier.Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "MAX_GROUPS", 1)
    local.table("t").append("a", b"1")
    work = next(consume(local.table("t")))
    work.done()
    for call in (work.done, work.retry):
        with pytest.raises(InvalidRequest, match=r"\(\) after done\(\): the work of owner 'a' has ended"):
            call()
    with pytest.raises(timetier.TooLarge, match="has 1 groups, which is the limit"):
        consume(local.table("t"), "another")
    with pytest.raises(InvalidRequest, match="wait_s=-1"):
        local.table("t").changes(wait_s=-1)


def test_a_token_needs_the_right_and_all_owners_and_its_revocation_ends_the_worker(local: timetier.LocalStore) -> None:
    def token(name: str, *verbs: Any, **more: Any) -> str:
        return local.run(create_token(local._store, Rights(name=name, tables=("t",), verbs=verbs, **more)))  # type: ignore[arg-type]

    for verbs, more in ((("consume",), {}), (("read", "consume"), {"prefix": b"a/"})):
        with pytest.raises(InvalidRequest, match="must be for all owners, and may read"):
            token("refused", *verbs, **more)
    reader, worker, url = token("reader", "read", "list"), token("worker", "read", "consume"), local.gateway().url
    with timetier.connect(url, token=reader) as store, pytest.raises(Forbidden, match="may not consume"):
        consume(store.table("t"))
    with timetier.connect(url, token=worker) as store, consume(store.table("t"), takeover_s=1) as consumer:
        local.table("t").append("a", b"1")
        drain(consumer, 1)
        local.run(revoke_token(local._store, "worker"))  # type: ignore[arg-type]
        with pytest.raises(Unauthorized):
            next(consumer)


def test_the_command_lists_resets_and_removes_groups(
    local: timetier.LocalStore, capsys: Any, outside_ray: None
) -> None:
    def command(*words: str) -> tuple[int, str]:
        status = run_command(commands, ["consumers", *words, "--data-dir", str(local.folder)])
        return status, " ".join("".join(capsys.readouterr()).split())

    assert command() == (0, "there is no consumer group")
    local.table("t").append_many([("bad", b"1"), ("bad", b"2")])
    with consume(local.table("t")) as consumer:
        next(consumer).retry()
    status, listed = command()
    assert status == 0 and "t g 0 1 1 " in listed and "has failed 1 time in a row" in listed
    assert command("reset", "t", "g", "--start", "now")[0] == 0 and "t g 0 0 0 none 0" in command()[1]
    assert command("remove", "t", "g") == (0, "removed group g of table t")
    for words in (("remove", "t", "g"), ("reset", "t", "g", "--start", "all")):
        status, said = command(*words)
        assert status == 1 and "has no group 'g'" in said


def test_lag_is_an_alarm_and_a_metric(local: timetier.LocalStore) -> None:
    consume(local.table("t")).close()
    local.table("t").append("a", b"1")
    router: Any = {"node": "router", "state": "serving", "consumers": [lag_of(local)]}
    assert alarms_of(router, []) == []
    local.advance_clock("1h")
    router["consumers"] = [lag_of(local)]
    (alarm,) = alarms = alarms_of(router, [])
    assert alarm["actor"] == "consumer t/g" and "(1 owner behind; 0 workers)" in alarm["alarm"]
    metrics: Any = ClusterMetrics()
    metrics.set_status({"router": router, "nodes": [], "alarms": alarms}, {"state": "none"}, {"state": "none"})
    ((tags, lag_s),) = metrics.values["consumer_lag_s"]
    assert tags == {"table": "t", "group": "g"} and lag_s > 3_590
    assert ({"kind": "consumer"}, 1) in metrics.values["alarms"]
