"""Consumers keep going: after bad changes, deaths and outages, and beside the previous release."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest
import timetier
from programs.releases import PREVIOUS_COMMIT, PREVIOUS_VERSION, unpack
from timetier import BadValue, InvalidRequest, Unavailable
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.api.client.consumers.direct import DirectGroup
from timetier.cluster.api.client.sync_store import run_script
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.timelines.partitions import partition_of

from .test_consume import CONFIG, MAX_WAIT_S, consume, eventually, local, store, working

__all__ = ["local", "store"]
pytestmark = pytest.mark.medium


def drained(table, **options):
    """Return the values of each piece of work, until none is left."""
    found = []
    for work in consume(table, drain=True, **options):
        with work:
            found.append([change.value for change in work.changes])
    return found


@contextmanager
def program(local, text, **variables):
    access, pipe = local.gateway(), subprocess.PIPE
    variables = {
        **os.environ,
        "URL": access.url,
        "TOKEN": access.token,
        "TIMETIER_DATA": str(local.folder),
        **variables,
    }
    variables.pop("RAY_ADDRESS", None)
    with subprocess.Popen([sys.executable, "-Puc", text], stdin=pipe, stdout=pipe, text=True, env=variables) as child:
        try:
            yield child
        finally:
            child.kill()


def test_what_is_done_of_a_piece_of_work_stays_done_also_within_a_version(store):
    table, handled, failures = store.table("t", values="json"), [], []
    table.append("a", 0)
    table.append_many([("a", number) for number in range(1, 8)])
    for _ in range(2):
        with consume(table) as consumer, pytest.raises(ConnectionError), next(consumer) as work:
            failures.append(work.failures)
            for wrong in (3, work.changes[0]._replace(owner="b"), work.changes[0]._replace(version=9)):
                with pytest.raises(InvalidRequest, match="one of the `changes`"):
                    work.done(through=wrong)  # type: ignore[arg-type]
            for change in work.changes[:2]:
                handled.append(change.value)
                work.done(through=change)
            raise ConnectionError
    with consume(table) as consumer, next(consumer) as work:
        work.done(through=work.changes[0], wait=False)
    assert (handled, [*failures, work.failures]) == ([0, 1, 2, 3], [0, 1, 1])
    assert drained(table, max_changes=2) == [[5, 6], [7]]
    store.table("t").apply("a", timetier.Batch().delete_range(before=5).delete_range(before=9))
    with consume(table) as consumer, next(consumer) as work:
        work.done(through=work.changes[1])  # it begins where the first one does
    assert drained(table) == []


def test_a_worker_knows_in_which_partitions_its_work_waits(store):
    store.table("t").append_many([(owner, b"") for owner in "abc"])
    with consume(store.table("t")) as consumer, next(consumer) as work:
        waiting = {partition_of(timeline_key(b"t", owner.encode(), 64)) for owner in set("abc") - {work.owner}}
        assert work._delivery.behind.waiting_partitions() == sorted(waiting)


def test_long_backlogs_take_turns_in_small_pieces(local):
    table = local.table("t", values="json")
    for start in range(0, 120, 3):
        table.append_many([(f"owner-{owner}", [owner, start + n]) for owner in range(18) for n in range(3)])
    pieces = drained(table, max_changes=50)
    assert max(map(len, pieces)) == 50
    for owner in range(18):
        assert [n for piece in pieces for its, n in piece if its == owner] == list(range(120))


def test_many_pieces_of_work_are_taken_and_done_at_once(store):
    table, owners = store.table("t"), []
    table.append_many([(str(number), b"") for number in range(25)])
    with consume(table, concurrency=10, drain=True) as consumer:
        while works := consumer.take_many():
            for wrong in (works * 2, works[0], [*works, None]):
                with pytest.raises(InvalidRequest, match="this consumer's work"):
                    consumer.done_many(wrong)  # type: ignore[arg-type]
            consumer.done_many(works)
            owners.append([work.owner for work in works])
    assert list(map(len, owners)) == [10, 10, 5] and drained(table) == []


def test_tasks_end_their_work_by_its_outcome_and_work_that_is_held_is_named(caplog):
    async def handle(work):
        with suppress(BadValue):
            async with work:
                assert work.failures or work.changes
        return work.owner, work.failures

    async def scenario():
        async with await timetier.local_async(config=CONFIG) as store:
            await store.table("t").append_many([("bad", b"{"), ("good", b"1")])
            table = store.table("t", values="json")
            tasks = [asyncio.create_task(handle(work)) async for work in table.consume("g", concurrency=5, drain=True)]
            assert sorted(await asyncio.gather(*tasks)) == [("bad", 0), ("bad", 1), ("good", 0)]
            await table.append("forgotten", 1)
            async with table.consume("g", takeover_s=1) as consumer:
                works = await consumer.take_many()
                await asyncio.to_thread(eventually, lambda: "forgotten" in caplog.text)
                await consumer.done_many(works)

    asyncio.run(asyncio.wait_for(scenario(), MAX_WAIT_S))


def test_an_owner_that_cannot_be_read_holds_up_only_itself_and_a_drain_says_why_it_does_not_end(local, monkeypatch):
    table, read = local.table("t"), DirectGroup.read
    table.append_many([(str(number), b"%d" % number) for number in range(20)])

    async def failing(self, generation, owners, is_urgent):
        if any(one.owner == b"7" for one in owners):
            raise timetier.TooLarge("whatever")
        return await read(self, generation, owners, is_urgent)

    async def away(*arguments):
        raise Unavailable("no majority")

    with monkeypatch.context() as patch:
        patch.setattr(DirectGroup, "changes", away)
        with consume(table, drain=True, timeout_s=0.2) as consumer, pytest.raises(Unavailable, match="could not ask"):
            next(consumer)
    with monkeypatch.context() as patch:
        patch.setattr(DirectGroup, "read", failing)
        with consume(table, drain=True, timeout_s=0.2) as consumer:
            done = []

            def step():
                with suppress(TimeoutError, Unavailable), next(consumer) as work:
                    done.append(work.owner)
                return len(done) == 19

            eventually(step)
            with pytest.raises(TimeoutError, match="is not drained"):
                next(consumer)
    assert drained(table) == [[b"7"]]


def test_a_slow_renewal_at_the_gateway_does_not_bring_back_a_worker_that_has_left(local, monkeypatch):
    renew, running = DirectGroup.renew, []

    async def slow(self, renewal):
        running.append(renewal)
        await asyncio.sleep(0 if renewal.leaves else 0.5)  # as after conflicts with other workers
        lease = await renew(self, renewal)
        running.remove(renewal)
        return lease

    with timetier.connect(local.gateway().url, token=local.gateway().token) as remote:
        with consume(remote.table("t"), takeover_s=1):
            monkeypatch.setattr(DirectGroup, "renew", slow)
            eventually(lambda: running)
        eventually(lambda: not running)
    membership = run_script(local, lambda view: Group(view, "t", "g").read()).membership
    assert membership is not None and membership.workers == []


STOPPING = """
import os, signal, timetier
table = timetier.connect(os.environ["URL"], token=os.environ["TOKEN"]).table("t")
with table.consume("g", takeover_s=3600) as consumer:
    signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
    for work in consumer:
        with work:
            signal.raise_signal(signal.SIGTERM)
consumer = table.consume("g", takeover_s=3600)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_signal_lets_work_finish_and_a_short_run_takes_over_from_a_worker_that_died_long_ago(local):
    local.table("t").append_many([(owner, b"") for owner in "abc"])
    with program(local, STOPPING) as child:
        assert child.wait(MAX_WAIT_S) == -signal.SIGKILL
    local.advance_clock("1h")
    assert len(drained(local.table("t"), takeover_s=6)) == 2


PREVIOUS = """
import os, threading, timetier
assert timetier.__version__ == os.environ["RELEASE"]

def serve(name, store):
    for work in store.table("t").consume("g"):
        store.table("log").append_many([(work.owner, name + b" " + one.value) for one in work.changes])
        work.done()

stores = {b"direct": timetier.connect(), b"http": timetier.connect(os.environ["URL"], token=os.environ["TOKEN"])}
for pair in stores.items():
    threading.Thread(target=serve, args=pair, daemon=True).start()
with timetier.local(os.environ["FOLDER"], config={"buckets": 64}) as own:
    print(own.gateway().url, own.gateway().token)
    input()
"""


@pytest.mark.full
def test_earlier_workers_share_a_group_with_a_new_one_and_their_gateway_serves_one(local, tmp_path):
    unpack(PREVIOUS_COMMIT, tmp_path / "timetier", "local_store")
    table, log, owners = local.table("t", values="text"), local.table("log", values="text"), list(map(str, range(20)))
    written, unfinished = list[str](), list[object]()

    def handle(work):
        unfinished.append(work)
        with work:
            log.append_many([(work.owner, f"new {one.value}") for one in work.changes])
        unfinished.pop()

    def logged(word):
        return [[item.value.split()[word] for item in log.iterate(owner, oldest_first=True)] for owner in owners]

    def all_take_part():
        written.append(str(len(written)))
        table.append_many([(owner, written[-1]) for owner in owners])
        eventually(lambda: all(len(its) >= len(written) for its in logged(1)))
        return {its[-1] for its in logged(0)} == {"direct", "http", "new"}

    with program(
        local, PREVIOUS, RELEASE=PREVIOUS_VERSION, PYTHONPATH=str(tmp_path), FOLDER=str(tmp_path / "own")
    ) as child:
        url, token = child.stdout.readline().split()
        with working(table, handle):
            eventually(all_take_part)
            eventually(lambda: not unfinished)  # else closing gives it up, and another worker logs it again
        assert logged(1) == [written] * len(owners)
        with timetier.connect(url, token=token) as remote:
            theirs = remote.table("t", values="json")
            theirs.append_many([("a", number) for number in range(3)])
            with consume(theirs) as consumer:
                next(consumer).retry()
            assert drained(theirs, max_changes=2) == [[0, 1], [2]]
