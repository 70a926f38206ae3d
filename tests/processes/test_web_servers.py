"""The guide's application and commands under the real servers, whose workers are replaced all the time."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from servers.ports import reserve_port
from support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.long

GUIDE = (Path(__file__).parents[2] / "docs/reference/clients.md").read_text().partition("\n## Web servers")[2]
REQUESTS = 10
# How a worker ends that has done its number of requests, and how one may end that its server's shutdown meets.
RECYCLED = {"gunicorn": "exited with 0", "uwsgi": "exited with 30", "celery": "exited with 155"}
SHUT_DOWN = {"gunicorn": "killed by SIGTERM", "uwsgi": "exited with 17", "celery": "killed by SIGKILL"}

WITH_PID = """
import os
guides = application
application = lambda *request: [*guides(*request), b" %d" % os.getpid()]
print("is loaded", flush=True)
"""
TASKS = """
import celery, os, app as web
folders = dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], "queue")
app = celery.Celery(broker="filesystem://", broker_transport_options=folders | {"polling_interval": 0.05})
app.conf.worker_prefetch_multiplier = 100

@app.task
def visit(path):
    os.symlink(b"".join(web.application({"PATH_INFO": path}, lambda *_: None)), "results" + path)
"""


@contextlib.contextmanager
def serving(name, opening, port, *options):
    """Run the guide's command. Yield a dict that gets how each of its processes has ended, as the kernel tells it."""
    code = re.findall(r"```python\n(.*?)```", GUIDE, re.S)[0].replace('"site"', repr(name))
    Path("app.py").write_text(code.replace("timetier.connect()", opening) + WITH_PID)
    _, *words = shlex.split(re.findall(f"^{name} .*", GUIDE, re.M)[0].replace("1000", "3").replace("8000", str(port)))
    tracer = ["strace", "-f", "-q", "--seccomp-bpf", "-e", "trace=execve", "-o", "trace"]
    command, log = [*tracer, str(Path(sys.executable).with_name(name)), *words, *options], Path("log")
    ends: dict[int, str] = {}
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file, process_group=0) as server:
        try:
            until(lambda: server.poll() is not None or "is loaded" in log.read_text())
            assert server.poll() is None
            yield ends
            os.kill(int(Path("trace").read_text().split()[0]), signal.SIGTERM)
            assert server.wait(TIMEOUT_S) == 0, "it waits for the helper processes, too"
        finally:
            print(log.read_text())
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
    ends.update((int(pid), end) for pid, end in re.findall(r"(\d+) +\+\+\+ (.*) \+\+\+", Path("trace").read_text()))


def check_workers(name, ends, responses):
    workers = {pid for _, pid in responses.values()}
    found = [end for pid, end in ends.items() if pid in workers]  # in the order of their ends
    assert len(found) == len(workers) and set(found[:-2]) == {RECYCLED[name]}
    assert set(found[-2:]) <= {"exited with 0", RECYCLED[name], SHUT_DOWN[name]}


def check_history(program, name, responses):
    """`responses`: by path, a version and a worker's pid."""
    listing = f"[(one.value, one.version) for one in store.table('visits', values='text').iterate({name!r})]"
    stored = json.loads(program(f"import json; print(json.dumps({listing}))"))
    assert sorted(stored) == sorted([path, version] for path, (version, _) in responses.items())


@pytest.mark.full
@pytest.mark.parametrize("name", ["gunicorn", "uwsgi"])
def test_the_workers_of_a_web_server_share_a_preloaded_store(name, opening, program, monkeypatch):
    monkeypatch.setenv("HOME", str(Path.cwd()))
    port, times = reserve_port(), {}
    options = {
        "gunicorn": [f"--bind=127.0.0.1:{port}", "--timeout=300"],
        "uwsgi": [
            "--hook-master-start=unix_signal:15 gracefully_kill_them_all",
            "--min-worker-lifetime=1",
            "--need-app",
        ],
    }

    def get(path):
        began = time.monotonic()
        try:
            with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT_S) as response:
                version, pid = map(int, response.read().split())
        except OSError as error:
            assert isinstance(getattr(error, "reason", None), ConnectionRefusedError), error
            return None
        times[path] = began, time.monotonic()
        return version, pid

    responses: dict[str, tuple[int, int]] = {}

    def has_met_four_workers():
        paths = [f"/{len(responses) + number}" for number in range(3)]
        responses.update(zip(paths, pool.map(lambda path: until(lambda: get(path)), paths), strict=True))
        return len({pid for _, pid in responses.values()}) >= 4

    with serving(name, opening, port, *options[name]) as ends, ThreadPoolExecutor(3) as pool:
        until(has_met_four_workers)
    check_workers(name, ends, responses)
    check_history(program, name, responses)
    in_order = [(first, then) for first in times for then in times if times[first][1] < times[then][0]]
    assert all(responses[first][0] < responses[then][0] for first, then in in_order)


@pytest.mark.full
def test_the_workers_of_celery_share_a_store(opening, program):
    Path("tasks.py").write_text(TASKS)
    Path("queue").mkdir()
    (results := Path("results")).mkdir()
    sender = (
        TASKS.replace(", app as web", "") + f"[app.send_task('tasks.visit', [f'/{{n}}']) for n in range({REQUESTS})]"
    )
    subprocess.run([sys.executable, "-c", sender], check=True, timeout=TIMEOUT_S)
    with serving("celery", opening, 0, "--without-mingle", "--without-gossip", "--hostname=test@localhost") as ends:
        until(lambda: len(list(results.iterdir())) == REQUESTS)
        responses = {f"/{path.name}": tuple(map(int, str(path.readlink()).split())) for path in results.iterdir()}
    check_workers("celery", ends, responses)
    check_history(program, "celery", responses)
