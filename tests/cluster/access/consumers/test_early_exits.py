"""No change is skipped or stranded when a loop is left early, a call is interrupted, or the process forks."""

import asyncio
import dis
import doctest
import pickle
import re
import sys
import textwrap
from contextlib import nullcontext, suppress
from functools import partial
from itertools import count, islice, product
from pathlib import Path

import pytest
import timetier
from clusters.clocked_cluster import play
from timetier import InvalidRequest
from timetier.cluster.access.consumers import group_calls
from timetier.cluster.api.client.consumers import consumer as consumer_module

from .test_consume import MAX_WAIT_S, consume, eventually, lag_of, local
from .test_progress import drained, program

__all__ = ["local"]
pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")]

# ------------------------------------------------------------ the guide's loop

EXITS = list(product(["break", "return", "raise ConnectionError", "raise LookupError"], range(3)))


def loop_of_guide(leave, handled, *, is_async=False):
    """Return the guide's loop as a function of the table. It executes `leave` when it first meets a parcel."""
    guide = (Path(timetier.__file__).parent / "docs/guide/consumers.md").read_text()
    (text,) = [one.source for one in doctest.DocTestParser().get_examples(guide) if "through=" in one.source]
    text = "def serve(tickets):\n" + textwrap.indent(re.sub("raise .*", leave, text), "    ")
    if is_async:
        text = "async " + text.replace("for work", "async for work").replace("work.done", "await work.done")
    names = {"print": lambda _, *values: handled.extend(values)}
    exec(text, names)
    return names["serve"]


def values_with_parcel(at):
    return ["parcel" if number == at else str(number) for number in range(3)]


def test_no_exit_from_the_loop_of_the_guide_skips_a_change(local):
    table = local.table("t", values="text")
    for leave, at in EXITS:
        table.append_many([("ann", value) for value in values_with_parcel(at)])
        handled: list[str] = []
        for statement in (leave, "pass"):
            with suppress(LookupError):
                loop_of_guide(statement, handled)(table)
            eventually(lambda: not lag_of(local)["workers"])
        assert handled == values_with_parcel(at), leave


def test_no_exit_from_the_loop_of_the_guide_skips_a_change_under_asyncio(tmp_path, monkeypatch):
    monkeypatch.setattr(group_calls, "FIRST_RETRY_S", 0.02)

    async def main(cluster):
        table = cluster.store.table("t", values="text")
        for leave, at in EXITS:
            await table.append_many([("ann", value) for value in values_with_parcel(at)])
            handled: list[str] = []
            for statement in (leave, "pass"):
                with suppress(LookupError):
                    await loop_of_guide(statement, handled, is_async=True)(table)
                await asyncio.sleep(1)  # the dropped consumer leaves
            assert handled == values_with_parcel(at), leave

    play(tmp_path, main)


# ------------------------------------------------------------ `with work:`


def loop_after_a_whole_one(work):
    assert all(change.kind == "put" for change in work.changes)
    return work.changes


def loop_around_others(work):
    for change in work.changes:
        assert any(one.is_last for one in work.changes) and list(work.changes)
        yield change


LOOPS = [
    lambda work: work.changes,
    lambda work: filter(None, work.changes),
    lambda work: (change for change in work.changes if change.kind == "put"),
    loop_after_a_whole_one,
    loop_around_others,
]


def unclear():
    return pytest.raises(InvalidRequest, match=r"first change.*work\.done\(\).*work\.retry\(\)")


def test_a_block_whose_loop_is_left_has_done_only_the_changes_before(tmp_path):
    async def main(cluster):
        table = cluster.store.table("t", values="text")
        async with table.consume("g") as consumer:
            for loop, at, is_kept in product(LOOPS, range(3), (False, True)):
                await table.append_many([("ann", value) for value in values_with_parcel(at)])
                with nullcontext() if at else unclear():
                    async with await anext(consumer) as work:
                        changes = loop(work)
                        for change in changes:
                            if change.value == "parcel":
                                break
                        if not is_kept:
                            del changes
                async with await anext(consumer) as work:
                    assert [change.value for change in work.changes] == values_with_parcel(at)[at:]
                    assert work.failures == (at == 0)

    play(tmp_path, main)


def test_a_block_that_returns_from_its_loop_skips_no_change_under_asyncio(tmp_path):
    async def handle_two(work, handled):
        async with work:
            for number, change in enumerate(work.changes):
                if number == 2:
                    return
                handled.append(change.value)

    async def main(cluster):
        table = cluster.store.table("t", values="json")
        await table.append_many([("ann", number) for number in range(7)])
        handled: list[int] = []
        async for work in table.consume("g", drain=True):
            await handle_two(work, handled)
        assert handled == list(range(7))

    play(tmp_path, main)


@pytest.mark.parametrize("search", [any, next])
def test_a_block_that_only_searches_is_told_to_end_its_work(local, search):
    table = local.table("t")
    table.append_many([("ann", b""), ("ann", b"found"), ("ann", b"")])
    with unclear(), consume(table) as consumer:
        for work in islice(consumer, 2):
            with work:
                search(change for change in work.changes if change.value)
    with consume(table) as consumer, next(consumer) as work:
        assert search(change for change in work.changes if change.value) and len(work.changes) == 2
        work.done()
    assert drained(table) == []


def test_a_block_that_leaves_no_loop_unfinished_has_done_all(local):
    def done_early(work):
        for _ in work.changes:
            work.done()
            break

    table = local.table("t")
    for handle in (
        lambda work: any(change.kind == "put" for change in work.changes) and list(work.changes),
        lambda work: [any(one == change for one in work.changes) for change in work.changes],
        lambda work: list(zip([change.value for change in work.changes], work.changes, strict=True)),
        lambda work: work.changes[0],
        lambda work: work.owner,
        done_early,
    ):
        table.append_many([("ann", b"1"), ("ann", b"2")])
        with consume(table) as consumer, next(consumer) as work:
            handle(work)
        assert drained(table) == []
    copy = pickle.loads(pickle.dumps(work.changes))
    assert (type(copy), copy) == (list, work.changes)


# ------------------------------------------------------------ signals


def with_handler(call, point, handler):
    """Make a call, and run `handler` before the instruction of `consumer.py` with that number, as a signal would.

    Return whether the call has got that far.
    """
    points = count()

    def trace(frame, event, _):
        if frame.f_code.co_filename != consumer_module.__file__:
            return None
        frame.f_trace_opcodes = True
        is_possible = dis.opname[frame.f_code.co_code[frame.f_lasti]] not in ("NOP", "RETURN_VALUE")
        if event == "opcode" and is_possible and next(points) == point:
            handler()
        return trace

    before = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 traces none unless some frame has asked before
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return next(points) > point


class TimeLimit(RuntimeError):
    pass


def interrupted(call, point):
    """Return the exception that has ended a call at a point, with its traceback. None beyond the last point."""

    def handler():
        raise TimeLimit

    try:
        assert not with_handler(call, point, handler), "the exception was swallowed"
    except TimeLimit as error:
        return error
    return None


@pytest.mark.parametrize("step", [next, timetier.Consumer.take_many])
def test_the_work_of_an_interrupted_step_comes_again_and_has_not_failed(local, step):
    table, taken = local.table("t", values="json"), []
    with consume(table, concurrency=2) as consumer:
        for point in count():
            table.append("ann", point)
            if not (_kept := interrupted(lambda: taken.append(step(consumer)), point)):
                break
            with next(consumer) as work:
                assert ([one.value for one in work.changes], work.failures) == ([point], 0)
    assert point > 10


@pytest.mark.parametrize("way", ["done", "no wait", "through", "many", "with"])
def test_work_whose_end_is_interrupted_has_ended_or_can_still_be_done(local, way):
    table, works = local.table("t", values="json"), []
    with consume(table, concurrency=2) as consumer:
        for point in count():
            table.append("ann", point)
            works.append(work := next(consumer))
            assert ([one.value for one in work.changes], work.failures) == ([point], 0)
            ends = {
                "done": work.done,
                "no wait": partial(work.done, wait=False),
                "through": partial(work.done, through=work.changes[0]),
                "many": partial(consumer.done_many, [work]),
                "with": partial(work.__exit__, None, None, None),
            }
            if not interrupted(ends[way], point):
                break
            if way != "with":
                with suppress(InvalidRequest):  # it has ended
                    work.done()
    assert point > 10 and drained(table) == []


def test_an_interrupted_close_still_leaves_the_group_and_saves_what_is_done(local):
    table = local.table("t")
    for point in count():
        table.append("ann", b"")
        consumer = consume(table)
        next(consumer).done(wait=False)
        if not interrupted(consumer.close, point):
            break
        assert list(consumer) == []
        consumer.close()
        assert drained(table) == []
    assert point > 10


def test_a_handler_can_end_work_and_close_within_any_call(local):
    def serve(consumer, work):
        work.done()
        next(consumer, None)
        consumer.close()

    def handler(consumer, work):
        consumer.stop()
        work.done()
        consumer.close()

    for point in count(step=19):
        table = local.table("t")
        table.append_many([(f"{point}-{number}", b"") for number in range(3)])
        consumer = consume(table, concurrency=3)
        first, second = next(consumer), next(consumer)
        if not with_handler(partial(serve, consumer, first), point, partial(handler, consumer, second)):
            break
        assert len(drained(table)) == 1


# ------------------------------------------------------------ forks

FORKING = """
import os, sys, timetier
table = timetier.connect(os.environ["URL"], token=os.environ["TOKEN"]).table("t")

def serve():
    with table.consume("g", concurrency=2) as consumer, next(consumer) as work:
        other = next(consumer)
        if os.fork():
            assert os.wait()[1] == 0
            return other.done()
        consumer._worker.loop.call_soon_threadsafe = consumer._run = work._run = lambda *_: os._exit(3)
        steps = consumer.__next__, consumer.take_many, consumer._consumer.take_many().__await__().__next__
        for call in (*steps, work.done, lambda: work.done(wait=False), work.retry, lambda: consumer.done_many([work])):
            try:
                call()
            except timetier.InvalidRequest as error:
                print(error)
        with other:
            consumer.stop()
        del other
        consumer.close()
        sys.exit()

serve()
"""


def test_a_consumer_and_its_work_stay_with_the_parent_of_a_fork(local):
    local.table("t").append_many([("ann", b""), ("bob", b"")])
    with program(local, FORKING) as parent:
        lines = parent.communicate(timeout=MAX_WAIT_S)[0].splitlines()
    error = f"this consumer belongs to process {parent.pid}, which opened it before a fork"
    assert (parent.returncode, lines) == (0, [f"{error}: call consume() again in this process"] * 7)
    assert drained(local.table("t")) == []
