"""A node that has work to do and no processor is waited for; one that is stopped is not."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys

from support.waiting import until
from timetier.cluster.infra.transports.direct_client import is_at_work, peer_pid


def test_a_process_is_at_work_while_one_of_its_threads_is_runnable() -> None:
    program = (
        "import threading\nthreading.Thread(target=lambda: [None for _ in iter(int, 1)], daemon=True).start()\ninput()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        try:
            until(lambda: is_at_work(process.pid), "a runnable thread")
            os.kill(process.pid, signal.SIGSTOP)
            until(lambda: not is_at_work(process.pid), "the process to be stopped")
        finally:
            process.kill()
    assert not is_at_work(process.pid), "it has ended"


def test_a_process_that_waits_is_not_at_work() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        try:
            until(lambda: not is_at_work(process.pid), "the process to wait for input")
        finally:
            process.kill()


def test_the_process_behind_a_unix_socket_is_known_and_that_behind_tcp_is_not() -> None:
    near, far = socket.socketpair()
    with near, far:
        assert peer_pid(near) == os.getpid()
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        assert peer_pid(client) == 0
    assert not is_at_work(0)
