"""A local store under the programs and libraries that its users run. They are in the extra `apps`."""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import signal
import subprocess
import sys

import pytest
import timetier
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.connection.local_stores import find_local_store

pytestmark = pytest.mark.long

OPEN = """
import os, timetier
table = timetier.local("data", config={"buckets": 64, "client": {"timeout_s": 120}}).table("t")
"""


@pytest.fixture(autouse=True)
def at_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("STREAMLIT_BROWSER_GATHER_USAGE_STATS", "false")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)


def python(code, *arguments):
    done = subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done


@contextlib.contextmanager
def serving(folder, *arguments):
    """Run a web server; yield its port and its log."""
    log = folder / "log"
    with (
        log.open("w") as file,
        subprocess.Popen([sys.executable, "-u", *arguments], stdout=file, stderr=file, process_group=0) as server,
    ):

        def port():
            assert server.poll() is None, log.read_text()
            return re.search(r"http://127\.0\.0\.1:(\d+)\D", log.read_text())

        try:
            yield int(until(port, state=log.read_text)[1]), log
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def get(port):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read().decode()


def count():
    with timetier.local("data") as store:
        return store.table("t").count("a")


NOTEBOOK = """
import sys
from jupyter_client import KernelManager
kernel = KernelManager(transport="ipc", ip="kernel")
kernel.start_kernel()
try:
    client = kernel.client()
    client.start_channels()
    client.wait_for_ready(300)
    for cell in sys.argv[1:]:
        assert client.execute_interactive(cell)["content"]["status"] == "ok"
finally:
    kernel.shutdown_kernel(now=True)
"""


@pytest.mark.full
def test_a_cell_of_a_jupyter_kernel_runs_again():
    cell = OPEN + "print(table.append('a', b'x').version)"
    awaited = "store = await timetier.local_async('data'); print((await store.table('t').append('a', b'x')).version)"
    assert python(NOTEBOOK, cell, cell, awaited, awaited).stdout.split() == ["1", "2", "3", "4"]
    assert count() == 4


# Streamlit's own script runner, without the web server, which may look up the machine's external address.
STREAMLIT = """
import os
from streamlit.testing.v1 import AppTest
app = AppTest.from_file(os.path.abspath("app.py"), default_timeout=300).run()
for _ in range(3):
    app.button[0].click().run()
    assert not app.exception, app.exception
    print(app.text[0].value)
"""
PAGE = """
import streamlit
if streamlit.button("add"):
    table.append("a", b"x")
    streamlit.rerun()
streamlit.text(table.count("a"))
"""


@pytest.mark.full
def test_streamlit_reruns_its_script(tmp_path):
    (tmp_path / "app.py").write_text(OPEN + PAGE)
    assert python(STREAMLIT).stdout.split() == ["1", "2", "3"]


FLASK = """
import flask
app = flask.Flask("app")
app.get("/")(lambda: f"first {table.append('a', b'x').version}")
print("loaded first")
app.run("127.0.0.1", 0, use_reloader=True, reloader_type="stat")
"""


@pytest.mark.full
def test_flask_reloads_its_application(tmp_path):
    (tmp_path / "app.py").write_text(OPEN + FLASK)
    with serving(tmp_path, "app.py") as (port, log):
        assert get(port) == "first 1"
        (tmp_path / "edited").write_text(OPEN + FLASK.replace("first", "second"))
        (tmp_path / "edited").replace(tmp_path / "app.py")
        until(lambda: "loaded second" in log.read_text(), state=log.read_text)
        assert get(port) == "second 2"
    assert count() == 2


ASGI = """
async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%d" % table.append("a", b"x").version})
"""


@pytest.mark.full
def test_two_workers_of_uvicorn_share_a_folder_and_outlive_a_kill(tmp_path):
    (tmp_path / "app.py").write_text(OPEN + ASGI)
    options = "--workers=2", "--host=127.0.0.1", "--port=0", "--lifespan=off", "--timeout-worker-healthcheck=300"
    with serving(tmp_path, "-m", "uvicorn", "app:app", *options) as (port, log):

        def first_response():
            with contextlib.suppress(ConnectionRefusedError):
                return get(port)

        until(lambda: log.read_text().count("Started server process") == 2, state=log.read_text)
        assert [until(first_response), get(port)] == ["1", "2"]
        host = until(lambda: find_local_store(tmp_path / "data")).pid
        os.kill(host, signal.SIGKILL)
        until(lambda: getattr(find_local_store(tmp_path / "data"), "pid", host) != host, "the other takes over")
        assert [get(port), get(port)] == ["3", "4"]
    assert count() == 4


FROZEN = """
import asyncio, contextlib, datetime, time, warnings, freezegun, timetier
warnings.filterwarnings("ignore", "datetime.date.* size changed")  # of C modules that are imported in frozen time
began = time.time()
def use(store):
    table = store.table("t")
    assert 0 < table.append("a", b"x").timestamp / 1e6 - began < 3600 < abs(time.time() - began)
    store.table("u").put("a", datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), b"x")
    with contextlib.suppress(TimeoutError):
        next(table.watch("a", timeout_s=0.01))
    store.sink()
    url, token = store.gateway()
    with timetier.connect(url, token=token) as remote:
        issued = remote.issue_token("ann", verbs=["read"], tables=["t"], owners=["a"])
        with timetier.connect(url, token=issued.token) as ann:
            print(ann.table("t").count("a"))
async def use_async():
    try:
        async with await timetier.local_async(store.folder) as other:
            print((await other.sink())["state"].lower())
    except timetier.InvalidRequest as error:
        print(str(error).split()[0])
later = freezegun.freeze_time("2100-01-01")
with freezegun.freeze_time("2024-01-15"):
    store = timetier.local(config={"buckets": 64, "tables": {"t": {"retention": "90d"}}})
    use(store)
    asyncio.run(use_async())
with freezegun.freeze_time("2024-01-15", real_asyncio=True):
    asyncio.run(use_async())
store.table("u").put("a", datetime.datetime.now(datetime.UTC), b"x")
with later, store:
    use(store)
"""


@pytest.mark.full
def test_it_keeps_the_real_time_under_freezegun():
    done = python(FROZEN)
    assert (done.stdout.split(), done.stderr) == (["1", "freezegun", "succeeded", "2"], "")


GEVENT = """
from gevent import joinall, monkey, spawn
monkey.patch_all()
import timetier
with timetier.connect() as store:
    joinall([spawn(store.table("t").append, "a", b"x") for _ in range(5)], raise_error=True)
    for refused in (timetier.local, timetier.connect):
        try:
            refused()
        except timetier.InvalidRequest as error:
            print("gevent" in str(error))
"""


def test_under_gevent_one_connection_works_and_all_else_names_it(monkeypatch):
    monkeypatch.setenv("TIMETIER_DATA", "data")
    with timetier.local("data"):
        assert (python(GEVENT).stdout, count()) == ("True\nTrue\n", 5)


def test_on_windows_the_import_says_so():
    with pytest.raises(AssertionError, match="ImportError: TimeTier does not run on Windows"):
        python("import os, sys; sys.platform = 'win32'; del os.register_at_fork; import timetier")
