"""With this folder in PYTHONPATH, Ray's workers are forked from a process that has done their imports. Linux only.

The process that the raylet starts only sends its arguments and variables to a fork server, and then lives as long as
the forked worker: if either ends, so does the other. The first one of each raylet and Python starts that server, which
therefore has their namespaces, limits and standard streams. It ends with the raylet.

The workers of a server share their hash seed, and the code as it was at the server's start. A test that changes the
code of an environment touches that environment's folder, and gets a new server.

All other Python programs get ready to show their stacks (`support/stack_dumps.py`).
`support/cpu_savings.py` applies to both kinds.
"""

import os
import sys


def _fork_worker() -> None:
    """Return in the forked worker, where Python goes on to run Ray's script."""
    import _signal  # type: ignore[import-not-found]
    import _socket  # as with `signal`, the public module would double the cost of this process
    import fcntl
    import marshal
    import zlib

    raylet = int(os.environ["RAY_RAYLET_PID"])
    option = next(part for part in sys.argv if part.startswith("--raylet-name="))
    sockets = option.partition("=")[2].rpartition("/")[0]
    key = f"{raylet} {sys.executable} {sys.argv[0]} {os.lstat(sys.prefix).st_mtime_ns}"
    path = f"{sockets}/{zlib.crc32(key.encode()):x}"
    _signal.signal(_signal.SIGTERM, _signal.SIG_IGN)  # else a shutdown would leave the worker no time to handle its own
    lock = os.open(sockets, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    link = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    if link.connect_ex(path):
        from worker_fork_server import listen, serve  # type: ignore[import-not-found]

        with listen(path) as listener:
            if not os.fork():
                os.close(lock)
                link.close()
                _set_up(shows_stacks=False)
                serve(listener, raylet)
                return
        link.connect(path)
    os.close(lock)
    link.send(marshal.dumps((sys.argv, dict(os.environb), os.path.realpath("."))))
    try:
        link.recv(1)
    finally:
        os._exit(0)


def _set_up(*, shows_stacks: bool) -> None:
    sys.path.insert(0, __file__.rsplit("/", 3)[0] + "/support")
    import cpu_savings  # type: ignore[import-not-found]
    import stack_dumps  # type: ignore[import-not-found]

    cpu_savings.apply()
    del sys.path[0]
    if shows_stacks:
        stack_dumps.prepare()


_IS_WORKER = sys.argv[0].endswith(("/workers/default_worker.py", "/workers/setup_worker.py"))
if _IS_WORKER and sys.platform == "linux" and "RAY_RAYLET_PID" in os.environ:
    _fork_worker()
else:
    _set_up(shows_stacks=True)
