"""Which processes belong together, with the first one dead."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest
from timetier.actors.runtime.processes import process_family, send_signal, start_time, wait_for_exit

MARK = "TIMETIER_TEST_FAMILY=7c1e"
PARENT = """
import subprocess, sys
waits = [sys.executable, "-c", "import signal; print('up', flush=True); signal.pause()"]
for own_session in (False, True):
    child = subprocess.Popen(waits, stdout=subprocess.PIPE, start_new_session=own_session)
    child.stdout.readline()
    print(child.pid, flush=True)
input()
"""


def test_the_family_of_a_killed_process_is_found_and_ended() -> None:
    name, _, value = MARK.partition("=")
    with subprocess.Popen(
        [sys.executable, "-c", PARENT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
        env={name: value},
    ) as leader:
        since = start_time(leader.pid)
        assert leader.stdout is not None
        children = {int(leader.stdout.readline()) for _ in range(2)}
        assert set(process_family(leader.pid, since, MARK)) == {leader.pid, *children}
        leader.send_signal(signal.SIGKILL)
        leader.wait(30)
        left = process_family(leader.pid, since, MARK)
        assert set(left) == children
        send_signal(left, signal.SIGKILL)
        assert wait_for_exit(left, 30)
        assert process_family(leader.pid, since, MARK) == {}


def test_a_later_process_with_the_same_pid_is_left_alone() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        earlier = {process.pid: start_time(process.pid) + "0"}
        send_signal(earlier, signal.SIGKILL)
        assert wait_for_exit(earlier, 0)
        assert process.poll() is None
        assert process_family(process.pid, "another-boot:1", MARK) == {}


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_later_session_with_the_same_number_is_left_alone(has_ended: bool) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as stranger:
        earlier = start_time(stranger.pid).partition(":")[0] + ":1"  # since the same boot
        assert stranger.stdout is not None
        children = [int(stranger.stdout.readline()) for _ in range(2)]
        started = {pid: start_time(pid) for pid in [stranger.pid, *children]}
        try:
            if has_ended:  # as that of a daemon does
                stranger.kill()
                stranger.wait(30)
            assert process_family(stranger.pid, earlier, MARK) == {}
        finally:
            send_signal(started, signal.SIGKILL)


@pytest.mark.parametrize("group", [None, 0], ids=["as it is started", "leader of a process group"])
def test_a_node_leads_a_session_of_its_own(group: int | None) -> None:
    program = (
        "import os\n"
        "from timetier.actors.runtime.processes import become_session_leader\n"
        "become_session_leader()\n"
        "print(os.getsid(0) == os.getpgid(0) == os.getpid())\n"
        "become_session_leader()\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], process_group=group, capture_output=True, text=True, timeout=300, check=True
    )
    assert ended.stdout == "True\n"
