"""What was opened before a fork, in the child and in its parent."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.long
LOCAL_ONLY = pytest.mark.parametrize("opening", ["local"], indirect=True)

IN_CHILD = """
def in_child(work, fork=os.fork):
    if (pid := fork()) == 0:
        work()
        sys.exit(7)
    assert (status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])) == 7, status
"""

HANDLES = """
from concurrent.futures import ThreadPoolExecutor
table = store.table("handles", values="json")
os.chdir("/")

def is_refused(call):
    try:
        call()
    except timetier.InvalidRequest as error:
        return error.message

def child():
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: table.append("a", {"n": number}), range(4)))
    assert sum(thread.name == "timetier-client" for thread in threading.enumerate()) == 1
    for call in (lambda: next(watch), lambda: watch.marks, lambda: next(consumer), work.done):
        assert f"belongs to process {os.getppid()}" in is_refused(call)
    in_child(lambda: table.append("a", "grandchild"))
    store.close()
    in_child(lambda: print(is_refused(lambda: table.count("a"))))

with store, table.watch("a") as watch, table.consume("group") as consumer:
    table.append("a", "parent")
    with next(consumer) as work:
        in_child(lambda: None)
        in_child(child)
    print(table.count("a"), [next(watch).value for _ in range(6)][-1], next(consumer).changes[0].version)
print("ray" in sys.modules, "rocksdict" in sys.modules)
"""


def test_stores_and_tables_work_in_a_child_and_watches_and_consumers_stay_the_parents(program):
    assert program(IN_CHILD + HANDLES) == "the store is closed: connect again\n6 grandchild 2\nFalse False"


HELD_LOCK = """
import asyncio, ctypes
table, lock, is_held = store.table("t"), threading.Lock(), threading.Event()

def hold():
    with lock:
        is_held.set()
        time.sleep(0.1)

async def hold_on_loop():
    hold()

for fork in (os.fork, ctypes.PyDLL(None).fork, ctypes.CDLL(None).fork):  # in C, with and without the GIL
    for work in (hold_on_loop, lambda: asyncio.to_thread(hold)):
        is_held.clear()
        store.begin(work())
        is_held.wait()
        in_child(lambda: print(lock.locked(), table.append("a", b"x").version), fork)
"""


@pytest.mark.parametrize("opening", ["local", "https"], indirect=True)
def test_a_child_inherits_no_lock_of_the_stores_threads_even_without_hooks(program):
    printed = program(IN_CHILD + HELD_LOCK, before="import sys; sys.orig_argv = []  # as where Python is embedded")
    assert printed.splitlines() == [f"False {version}" for version in range(1, 7)]


SLOW_DESTRUCTOR = """
import ctypes
libc, key = ctypes.CDLL(None), ctypes.c_uint()
libc.pthread_key_create(ctypes.byref(key), libc.usleep)  # runs after Python is done with a thread, as OpenSSL's does

async def delay_end():
    libc.pthread_setspecific(key, ctypes.c_void_p(500_000))
    return threading.get_native_id()

task = f"/proc/{os.getpid()}/task/{store.run(delay_end())}"
store.close()
in_child(lambda: print(os.path.exists(task)))
"""


@LOCAL_ONLY
def test_a_fork_waits_for_the_destructors_of_a_joined_thread(program):
    assert program(IN_CHILD + SLOW_DESTRUCTOR) == "False"


DAEMON = """
table = store.table("daemon")
table.append("a", b"x")
if os.fork():
    sys.exit()
os.closerange(3, 1024)
others = [open(os.devnull) for _ in range(50)]
print(table.append("a", b"y").version, all(other.read() == "" for other in others))
"""


def test_a_daemon_closes_all_it_has_inherited_and_outlives_its_parent(program):
    assert program(DAEMON) == "2 True"


TEMPORARY = """
temporary = timetier.local()
reader, writer = os.pipe()
if os.fork() == 0:
    os.read(reader, 1)
    try:
        temporary.tables()
    except timetier.Unavailable as error:
        sys.exit(print("has ended" in error.message, temporary.folder.exists()))
temporary.close()
os.write(writer, b"x")
os.wait()
"""


@pytest.mark.full
@LOCAL_ONLY
def test_a_child_does_not_create_anew_a_temporary_store_that_has_ended(program):
    assert program(TEMPORARY) == "True False"


ADAPTERS = """
from langgraph.checkpoint.base import empty_checkpoint
from timetier.integrations.langgraph import TimeTierSaver
saver, thread = TimeTierSaver(store.table("t")), {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
saver.put(thread, empty_checkpoint(), {}, {})
dataset = store.table("t").dataset()

def child():
    saver.put(thread, empty_checkpoint(), {}, {})
    try:
        dataset.to_table()
    except timetier.InvalidRequest as error:
        print("before a fork" in error.message, store.table("t").dataset().to_table().num_rows > 0)

in_child(child)
print(len(list(saver.list(thread))))
"""


@pytest.mark.full
@LOCAL_ONLY
def test_an_adapter_works_in_a_child_and_a_dataset_has_to_be_made_there(program):
    assert program(IN_CHILD + ADAPTERS) == "True True\n2"


GREENLETS = """
table = store.table("greenlets")
for _ in range(3):
    table.append("a", b"x")
    in_child(lambda: table.append("a", b"x"))
print(table.count("a"))
"""


@pytest.mark.parametrize(
    "opening", ["https", pytest.param("ray", marks=[pytest.mark.own_ray, pytest.mark.full])], indirect=True
)
def test_under_gevent_a_child_leaves_its_parents_loop_alone(program):
    assert program(IN_CHILD + GREENLETS, before="from gevent import monkey; monkey.patch_all()") == "6"


FORK_FROM_C = """
import ctypes

def contend(locks):
    for lock in locks:
        time.sleep(0.0002)
        lock.release()

table = store.table("t")
for _ in range(3):
    table.append("a", b"x")
    if not ctypes.PyDLL(None).fork():
        table.append("a", b"x")
        locks = [threading.Lock() for _ in range(2000)]  # enough to meet each of Python's lists of waiting threads
        assert all(lock.acquire() for lock in locks)
        threading.Thread(target=contend, args=[locks]).start()
        os._exit(not all(lock.acquire() for lock in locks))
    print(os.wait()[1])
"""


@pytest.mark.parametrize("opening", ["local"], indirect=True)
def test_a_fork_from_c_leaves_no_thread_among_the_waiters_for_a_lock(program):
    """From Python 3.13 on, their entries lie on their stacks, which the child gives to new threads."""
    assert program(FORK_FROM_C, before="import sys; sys.modules['uwsgi'] = sys", timeout_s=60).split() == ["0"] * 3
