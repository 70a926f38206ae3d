"""The start of a helper process depends on nothing that the application has done to its own process."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.connection.local_stores import process_state
from timetier.cluster.base.support import helper_process

pytestmark = pytest.mark.long
WITH_HELPER = pytest.mark.parametrize(
    "opening", ["local", pytest.param("ray", marks=[pytest.mark.own_ray, pytest.mark.full])], indirect=True
)

WRITE = "print(store.table('t').append('a', b'x').version > 0)"
HELPER = """
from timetier.actors.runtime import ray_session
from timetier.local_store import server_client

def end_the_helper():
    stand_in = ray_session._state().stand_in
    (helper,) = [stand_in.relay()._helper] if stand_in else server_client._helpers().values()
    os.kill(helper.pid, signal.SIGKILL)
    while helper.is_running:
        time.sleep(0.01)
    return helper.pid
"""


def python(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@WITH_HELPER
def test_a_debugger_does_not_hold_the_helper_up(opening):
    listen = "import debugpy, timetier; debugpy.listen(('127.0.0.1', 0))"
    assert python(f"{listen}\nstore = {opening}\n{WRITE}") == "True"


@WITH_HELPER
def test_the_helper_ignores_the_variables_that_the_application_ignores(opening, tmp_path):
    command = [sys.executable, "-I", "-c", f"import timetier\nwith {opening} as store: {WRITE}"]
    foreign = os.environ | {"PYTHONHOME": str(tmp_path)}
    done = subprocess.run(command, env=foreign, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.stdout.strip() == "True", done.stderr


def test_the_import_path_may_be_longer_than_an_environment_variable():
    longer = "import sys, timetier; sys.path += [f'/missing/{number:0200}' for number in range(750)]"
    assert python(f"{longer}\nwith timetier.local() as store: {WRITE}") == "True"


@WITH_HELPER
def test_modules_of_the_application_may_have_the_names_of_libraries(program, tmp_path):
    (tmp_path / "app").mkdir()
    for name in ("email", "signal", "runpy", "msgspec", "rocksdict", "ray", "timetier"):
        (tmp_path / "app" / f"{name}.py").write_text("raise SystemExit('this is no library')")
    before = f"""
import email, msgspec, os, signal, sys, timetier
sys.path.insert(0, {str(tmp_path / "app")!r})
os.environ["PYTHONPATH"] = os.pathsep.join([{str(tmp_path / "app")!r}, *os.environ.get("PYTHONPATH", "").split()])
"""
    assert program(WRITE, before=before) == "True"


@WITH_HELPER
def test_the_working_folder_may_be_gone_and_the_standard_files_closed(opening, tmp_path):
    code = f"""
import os, signal, timetier
output = os.dup(1)
os.mkdir("gone"); os.chdir("gone"); os.rmdir("../gone")
os.environ["PYTHONPATH"] = os.environ.get("PYTHONPATH", "") + ":relative"
os.closerange(0, 3)
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
with {opening.replace("'data'", repr(str(tmp_path / "data")))} as store:
    os.write(output, b"%d" % bool(store.table("t").append("a", b"x")))
"""
    assert python(code) == "1"


def test_a_path_that_was_added_at_run_time_serves_the_helper_too(tmp_path, monkeypatch):
    """Here a library is taken from it, in the place of the installed one."""
    monkeypatch.chdir(tmp_path)
    library = shutil.copytree(Path(msgspec.__file__).parent, tmp_path / "vendor" / "msgspec")
    (tmp_path / "vendor" / "msgspec-1.dist-info").mkdir()
    with (library / "__init__.py").open("a") as first:
        first.write(f"\nimport os\nopen({str(tmp_path)!r} + f'/{{os.getpid()}}.used', 'w').close()")
    assert python(f"import sys; sys.path.insert(0, 'vendor'); import timetier; store = timetier.local(); {WRITE}")
    assert len(list(tmp_path.glob("*.used"))) == 2


@WITH_HELPER
def test_a_helper_that_has_ended_does_not_kill_the_application_by_sigpipe(program):
    code = f"{HELPER}\n{WRITE}\nend_the_helper()\n{WRITE}\nstore = open_store()\n{WRITE}"
    before = "import signal; signal.signal(signal.SIGPIPE, signal.SIG_DFL)"
    assert program(code, before=before).split() == ["True"] * 3


@WITH_HELPER
def test_process_1_collects_its_helper(program):
    adopts_orphans = "import ctypes; assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0"
    code = f"{HELPER}\npid = end_the_helper()\nwhile os.path.exists(f'/proc/{{pid}}'): time.sleep(0.01)"
    program(code, before=adopts_orphans)


@WITH_HELPER
@pytest.mark.parametrize("action", ["SIG_DFL", "SIG_IGN"])
def test_the_error_of_a_start_carries_the_helpers_own(opening, action):
    code = f"""
import os, signal, timetier
signal.signal(signal.SIGCHLD, signal.{action})
os.environ["PYTHONHOME"] = "/nonexistent"
try:
    {opening}
except timetier.Unavailable as error:
    print(error)
"""
    assert python(code).endswith("has ended at its start: ModuleNotFoundError: No module named 'encodings'")


def test_a_helper_that_does_not_start_in_time_is_ended(tmp_path, monkeypatch):
    stuck = "import os, sys, time; print(os.getpid(), file=sys.stderr, flush=True); time.sleep(1000)"
    (tmp_path / "stuck.py").write_text(stuck)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(helper_process, "_LAUNCH_S", 0.5)

    def pid_of_stuck_helper():
        with pytest.raises(TimeoutError, match="has not started within") as raised:
            helper_process.HelperProcess("stuck")
        monkeypatch.setattr(helper_process, "_LAUNCH_S", 2 * helper_process._LAUNCH_S)  # on a busy machine
        return str(raised.value).partition(": ")[2]

    pid = int(until(pid_of_stuck_helper))
    until(lambda: process_state(pid) == "ended")


def test_a_worker_of_another_user_gets_a_config_error():
    """As under `gunicorn --preload --user`."""
    code = """
import os, sys, timetier
table = timetier.local().table("t")
if not os.fork():
    os.setgid(54321); os.setuid(54321)
    try:
        table.append("a", b"x")
    except timetier.ConfigError as error:
        print(error)
    sys.exit()
assert os.wait()[1] == 0
table.append("a", b"x")
"""
    assert "belongs to the user root" in python(code)
