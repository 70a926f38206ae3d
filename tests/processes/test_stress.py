"""Many forks and random interrupts, beside threads that use the store."""

from __future__ import annotations

import faulthandler

import pytest

from .test_forks import IN_CHILD

pytestmark = pytest.mark.long

STRESS = """
import itertools
table, is_over = store.table(f"stress-{os.getpid()}"), False

def call():
    for number in itertools.takewhile(lambda _: not is_over, itertools.count(1)):
        assert table.append("busy", b"x").version == number

def connect():
    while not is_over:
        with open_store() as other:
            other.table(table.name).timeline("busy")

with open_store() as other:
    other.table(table.name).timeline("busy")
threads = [threading.Thread(target=work, daemon=True) for work in (call, connect)]
[thread.start() for thread in threads]
for _ in range(FORKS):
    in_child(lambda: table.append("children", b"x"))
is_over = True
[thread.join() for thread in threads]
print(table.count("children"))
"""


@pytest.mark.full
@pytest.mark.parametrize("forks", [15, pytest.param(1_000, marks=pytest.mark.soak)])
def test_forks_beside_threads_that_call_connect_and_close(program, forks):
    faulthandler.cancel_dump_traceback_later()  # on a slow machine, pytest's limit would come before the program's
    assert program(f"FORKS = {forks}{IN_CHILD}{STRESS}", timeout_s=300 + 2 * forks) == str(forks)


RANDOM = """
import gc, itertools, random
table, is_over = store.table(f"interrupts-{os.getpid()}", values="text"), False

def call(owner):
    for number in itertools.takewhile(lambda _: not is_over, itertools.count(1)):
        assert table.append(owner, "x").version == number
        number % 100 or gc.collect(0)

gc.disable()  # Python drops an exception that a handler raises within a finalizer, so the main thread must run none
threads = [threading.Thread(target=call, args=(owner,), daemon=True) for owner in "bc"]
[thread.start() for thread in threads]
signal.signal(signal.SIGALRM, signal.default_int_handler)
for number in map(str, range(INTERRUPTS)):
    try:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.000_01, 0.004))
        while True:
            table.append("a", number, idempotency_key=number)
            table.timeline("a")
    except KeyboardInterrupt:
        table.append("a", number, idempotency_key=number)
is_over = True
[thread.join() for thread in threads]
print([int(item.value) for item in table.iterate("a", oldest_first=True)] == list(range(INTERRUPTS)))
"""


@pytest.mark.full
@pytest.mark.parametrize("interrupts", [100, pytest.param(5_000, marks=pytest.mark.soak)])
def test_random_interrupts_beside_busy_threads_lose_and_double_nothing(program, interrupts):
    assert program(f"INTERRUPTS = {interrupts}{RANDOM}", timeout_s=300 + interrupts / 5) == "True"
