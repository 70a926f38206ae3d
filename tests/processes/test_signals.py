"""Signal handlers that raise, call or close in the middle of a call, and exits without `close()`."""

from __future__ import annotations

import pytest
import timetier

pytestmark = pytest.mark.long
WITHOUT_RAY = pytest.mark.parametrize("opening", ["local", "https"], indirect=True)

# Python runs handlers when a function begins, and when a built-in returns. A profile hook does so at each in turn.
AT_EACH_STEP = """
import itertools

def at_each_step(prepare):
    for place in itertools.count():
        call, handler, expected = prepare()
        steps = itertools.count()
        try:
            sys.setprofile(lambda _, event, __: event in ("call", "c_return") and next(steps) == place and handler())
            call()
        except expected:
            continue
        finally:
            sys.setprofile(None)
        if next(steps) <= place:
            return print(place > 5)
        assert expected not in (KeyboardInterrupt, TimeoutError, RuntimeError), f"swallowed at step {place}"

table = store.table("t")
append = lambda: table.append("a", b"x")

for error in (KeyboardInterrupt, TimeoutError, RuntimeError):
    def interrupt():
        raise error
    at_each_step(lambda: append() and (append, interrupt, error))
at_each_step(lambda: (append, append, ()))

def closing():
    other = open_store()
    return lambda: other.table("t").count("a"), other.close, timetier.TimeTierError
at_each_step(closing)

def watching():
    watch = table.watch("a")
    table.append_many([("a", b"1"), ("a", b"2")])
    next(watch)
    return lambda: next(watch), lambda: (watch.marks, watch.close()), StopIteration
at_each_step(watching)
"""


@pytest.mark.full
@WITHOUT_RAY
def test_a_handler_may_raise_call_or_close_at_each_step_of_a_call(program):
    assert program(AT_EACH_STEP).split() == ["True"] * 6


JOB = """
def job(store):
    table = store.table("t")
    table.append_many([(str(owner), b"x") for owner in range(10)])
    consumer = table.consume("group")
    for _ in range(10):
        next(consumer).done(wait=False)
    return consumer

def late():  # its thread works after the process's own function has returned
    store.tables()
    kept = globals().setdefault("kept", [])
    threading.Thread(target=lambda: (threading.main_thread().join(), kept.append(job(store)))).start()

async def async_job():
    table = (await store._store._connect_in_child()).table("t")  # the same way in, on this loop
    await table.append_many([(str(owner), b"x") for owner in range(10)])
    consumer = table.consume("group")
    for _ in range(10):
        await (await anext(consumer)).done(wait=False)
"""
ENDS = {
    "kept": "consumer = job(store)",
    "dropped": "store.close(); job(open_store())",
    "under asyncio": "import asyncio; asyncio.run(async_job())",
    "in a child": "os.wait() if os.fork() else sys.exit(not job(store))",
    "in multiprocessing": "import multiprocessing as m; (p := m.get_context('fork').Process(target=job, args=[store]))"
    "; p.start(); p.join()",
    "in a thread of multiprocessing": "import multiprocessing as m; (p := m.get_context('fork').Process(target=late))"
    "; p.start(); p.join()",
}


@WITHOUT_RAY
@pytest.mark.parametrize("end", ENDS)
def test_an_exit_without_close_saves_what_was_noted_as_done(program, opening, end):
    program(JOB + ENDS[end])
    with eval(opening, {"timetier": timetier}) as store:
        assert store.table("t").count("9") == 1
        assert next(store.table("t").consume("group", drain=True), None) is None


# The kernel gives a signal to any thread that accepts it, whenever the main one is busy with another.
WHILE_THE_MAIN_THREAD_CANNOT = """
store.table("t").append("a", b"x")
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
os.kill(os.getpid(), signal.SIGHUP)
store.table("t").append("a", b"x")
print(signal.sigwait([signal.SIGHUP]).name)
"""


@WITHOUT_RAY
def test_the_stores_threads_leave_signals_to_a_server_that_handles_them_in_c(program):
    assert program(WHILE_THE_MAIN_THREAD_CANNOT, before="import sys; sys.modules['uwsgi'] = sys") == "SIGHUP"
