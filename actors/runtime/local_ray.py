"""A local Ray on this machine, for clusters that live in one data folder.

`timetier up` without an address starts it and leaves it running: a `ray start --head --block` in its own session,
described in `<data folder>/ray/head.json`. Several can run side by side; each has its own ports, temporary folder and
token, so that only users who can read the data folder may use the cluster. It listens only on loopback.

A copy of a data folder contains the description, too, but of the original's Ray. So the head keeps a file of its folder
open and locked, `<data folder>/ray/running`: in a moved folder this is the same file, in a copy it is another one.
It locks `ray/` too, in case somebody deletes that file.

`jobs/supervisor.py` restarts it after a crash. Whoever cleans up after a crash first keeps the evidence (`endings.py`).

This module must not import Ray at the top: Ray reads its authentication settings once, so `use_local_ray` must set
them before the first `import ray`.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from ...cluster.base.support.durable_file import make_folder_durably, private_opener, write_durably
from ...cluster.base.support.helper_process import with_own_isolation
from ...cluster.base.support.own_folder import is_locked
from ...cluster.errors import ConfigError, Unavailable
from .endings import CRASH, REBOOT, VITAL_PARTS, Ending, crash_reason, keep_logs, read_ending, write_ending
from .ports import free_ports, require_client_port
from .processes import children_named, is_of_earlier_boot, process_family, send_signal, start_time, wait_for_exit
from .proxies import proxy_exceptions
from .ray_internals import ADDRESS_FILE, UV_SETTING, reload_settings
from .supervisor_lock import supervisor_dismissed

LOOPBACK = "127.0.0.1"

_LONGEST_TEMP_DIR = 38  # bytes: Ray adds about 60 for its sockets, and a socket's path is limited to 107
_ATTEMPTS = 3  # another process may take a chosen port before Ray binds it
_SLOW_S = 30.0  # time-out of some steps of Ray's start; on a slow machine the next attempt finds more files cached
_START_S = 600.0
_REPORT_EVERY_S = 10.0
_END_S = 60.0
_END_ORPHANS_S = 5.0  # for processes whose head is not ready, or gone
_KILLED_S = 60.0  # SIGKILL takes effect immediately, unless the machine is busy
_OBJECT_STORE_BYTES = 512 << 20
_POLL_S = 0.05
_LONG_TIMEOUTS = {
    # By default Ray continues without a dashboard, and declares the only machine dead when it is busy for long. Real
    # failures are still detected: the head watches its processes.
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "600",
    "RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT": "600",
    "RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S": "600",
    "RAY_NUM_REDIS_GET_RETRIES": "600",  # seconds to wait for its control store
    "RAY_gcs_rpc_server_reconnect_timeout_s": "600",
    "RAY_health_check_failure_threshold": "60",  # checks, 10 s apart
}
_LOW_IDLE_CPU = {
    # An idle Ray uses a tenth of two cores, even when other programs leave the cluster little more than that.
    # These are defaults: the user's environment overrides them.
    "RAY_event_stats": "0",  # timing of each of its handlers, which run a hundred times a second in every actor
    "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",  # look for new log files twice a second, not ten times
    "METRICS_RECORD_INTERVAL_S": "60",  # memory of its dashboard's processes, which is slow to add up
}
_SPARE_NODES = {
    # When any program fills the machine's memory, Ray kills its own workers, restartable ones first, and has the kernel
    # prefer them, too. With these defaults the kernel kills the largest process.
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_worker_oom_score_adjustment": "0",
    # Ray starts one process for each CPU at a time. One that dies while it starts keeps its place for this long, and so
    # may keep a node from restarting. One that takes longer to start is killed.
    "RAY_worker_register_timeout_seconds": "50",
}


class LocalRay(msgspec.Struct, frozen=True):
    """A Ray head that was started from a data folder.

    `pid`, `started`: its process, and the start time that distinguishes it from a later process with the same pid.
    `temp_dir`: private folder of its sockets and logs, removed when it is stopped. `address`: for `ray.init`; empty
    until the head is ready. `client_address`: for `ray://`. `dashboard_port`: on this machine. `mark`: inode number of
    the file that the head keeps open, 0 if an earlier version has started it. `data_dir`: path of the folder at that
    time. `parts`: pid and start time of its `VITAL_PARTS`, where the system lists them.
    """

    pid: int
    started: str
    temp_dir: str
    client_port: int
    dashboard_port: int
    address: str = ""
    mark: int = 0
    data_dir: str = ""
    parts: dict[str, tuple[int, str]] = msgspec.field(default_factory=dict)

    def lost_parts(self) -> list[str]:
        """Return the vital parts that have ended. The head exits only if they did so with an error."""
        return [name for name, (pid, started) in sorted(self.parts.items()) if start_time(pid) != started]

    def is_whole(self) -> bool:
        """Return whether the head and its vital parts are running."""
        return _is_running(self) and not self.lost_parts()

    @property
    def client_address(self) -> str:
        return f"ray://{self.address.rpartition(':')[0] or LOOPBACK}:{self.client_port}"


def find_local_ray(data_dir: Path) -> LocalRay | None:
    """Return the local Ray of this data folder if it is running and ready, else None."""
    record = _read_record(data_dir)
    if record is None or not record.address or not record.is_whole():
        return None
    return record if _is_own(data_dir, record) else None


def has_crashed(data_dir: Path) -> bool:
    """Return whether the local Ray of this data folder is lost, and nobody has cleaned up after it yet."""
    record = _ready_record(data_dir)
    return record is not None and not record.is_whole()


def last_ending(data_dir: Path) -> Ending | None:
    """Return the last end of the cluster in this data folder's Ray, even if nobody has recorded it yet."""
    record, last = _ready_record(data_dir), read_ending(data_dir)
    if record is None or record.is_whole() or (last is not None and last.ray == record.temp_dir):
        return last
    signs = (_marker_path(data_dir), _log_path(data_dir), _logs_of_ray(record) / "debug_state.txt")
    at = max(map(_changed_at, signs))
    logs = f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(at))}-{record.pid}"
    if is_of_earlier_boot(record.started):
        return Ending(at, REBOOT, "the machine was restarted", logs, ray=record.temp_dir)
    head_log = ""
    with contextlib.suppress(OSError):
        head_log = _log_path(data_dir).read_text(errors="replace")
    reason = crash_reason(head_log, record.lost_parts() if _is_running(record) else [])
    return Ending(at, CRASH, reason, logs, ray=record.temp_dir)


def note_ending(data_dir: Path, cause: str, reason: str) -> None:
    """Record that the cluster in this data folder's Ray is ended on purpose, unless it has ended already."""
    record, last = _ready_record(data_dir), last_ending(data_dir)
    if record is not None and (last is None or last.ray != record.temp_dir):
        write_ending(data_dir, Ending(time.time(), cause, reason, ray=record.temp_dir))


def note_sign_of_life(data_dir: Path) -> None:
    """Record that the local Ray has been running until now: after a power cut nothing else tells when it ended."""
    with contextlib.suppress(OSError):
        os.utime(_marker_path(data_dir))


def remark_on_copy(data_dir: Path) -> str:
    """Return a remark in brackets if the folder is a copy of one whose cluster is running, else ""."""
    record = _read_record(data_dir)
    if record is None or not _is_running(record) or _is_own(data_dir, record):
        return ""
    return f" (it was copied from {record.data_dir}, whose cluster is running as process {record.pid})"


def use_local_ray(data_dir: Path) -> None:
    """Configure this process (and its children) to use the local Ray of this data folder.

    Call it before Ray is imported. If Ray is imported already but not connected, its settings are reloaded.
    """
    for name in ("RAY_AUTH_TOKEN", "RAY_ADDRESS"):
        os.environ.pop(name, None)
    apply_settings(settings_of_local_ray(data_dir) | proxy_exceptions(os.environ))


def apply_settings(settings: dict[str, str]) -> None:
    """Set environment variables that configure Ray, even if it is imported already. It must not be connected."""
    os.environ.update(settings)
    if "ray" in sys.modules:
        reload_settings()


def start_local_ray(
    data_dir: Path,
    *,
    num_cpus: int | None = None,
    client_port: int | None = None,
    timeout_s: float = _START_S,
    report: Callable[[str], None] = lambda what: None,
    is_bare: bool = False,
    meanwhile: Callable[[], None] = lambda: None,
) -> LocalRay:
    """Start a Ray for this data folder, or return the running one. It outlives this process.

    `num_cpus`: number of processors that Ray assumes; None = count them. `client_port`: for `ray://`; None = any free
    one. `report`: called regularly with a text about what is awaited; a slow machine takes minutes. Raises Unavailable,
    with the end of Ray's log, when Ray is not ready within `timeout_s` seconds; everything that was started is stopped
    then. Raises ConfigError when `client_port` is in use, or the running Ray has another one.

    `is_bare`: only for actors and jobs, see `ray_head.py`. `meanwhile`: called at most once, while Ray starts, which
    mostly keeps only one processor busy.
    """
    deadline = _Deadline(timeout_s, report)
    make_folder_durably(_folder(data_dir))
    with _start_lock(data_dir, deadline):
        running = find_local_ray(data_dir)
        if running is not None:
            if client_port not in (None, running.client_port):
                raise ConfigError(
                    f"the Ray of {data_dir} runs with port {running.client_port} for `ray://`, not {client_port}: run "
                    "`timetier down` first"
                )
            return running
        token = _folder(data_dir) / "token"
        record = _read_record(data_dir)
        if not token.exists() or (record is not None and not _is_own(data_dir, record)):
            # The token of a copy must not give access to the original.
            write_durably(token, secrets.token_hex(32).encode())
        _stop(data_dir)  # cleans up after one that never became ready or was killed
        quick_ends, once = 0, functools.cache(meanwhile)
        while True:
            began = time.monotonic()
            try:
                return _start(data_dir, num_cpus, client_port, deadline, is_bare, once)
            except _EndedEarly as error:
                quick_ends += time.monotonic() - began < _SLOW_S
                if quick_ends == _ATTEMPTS or deadline.is_over():
                    raise Unavailable(str(error)) from None
                report(f"{error}: trying again")


def stop_local_ray(data_dir: Path, *, kill: bool = False) -> bool:
    """Stop the local Ray of this data folder with all its processes, and its supervisor.

    `kill`: don't wait seconds for its processes to end by themselves. Return False if its head was not running.
    Raises Unavailable when it does not end.
    """
    with supervisor_dismissed(data_dir):
        return _stop(data_dir, kill=kill)


def _stop(data_dir: Path, *, kill: bool = False) -> bool:
    record = _read_record(data_dir)
    if record is None:
        return False
    was_running = False
    if _is_own(data_dir, record):
        was_running = _is_running(record)
        if has_crashed(data_dir) and (ending := last_ending(data_dir)) is not None:
            write_ending(data_dir, ending)
            if ending.logs:
                keep_logs(data_dir, ending.logs, [_log_path(data_dir), *_logs_of_ray(record).glob("*")])
        _end(record, kill=kill)
    _record_path(data_dir).unlink(missing_ok=True)
    return was_running


def _end(record: LocalRay, *, kill: bool = False) -> None:
    """Stop the head and all processes that it has started, even if the head was killed; remove its temporary folder."""
    environment = f"TMPDIR={_inner_tmp(record.temp_dir)}"
    head = {record.pid: record.started}
    running = {**head, **process_family(record.pid, record.started, environment)}
    try:
        # The head stops its processes itself. After a crash, each of them gets the signal.
        was_running = record.is_whole()
        send_signal(head if was_running else running, signal.SIGTERM)
        is_ready = was_running and bool(record.address)  # before that it may not handle SIGTERM
        if kill or not wait_for_exit(running, _END_S if is_ready else _END_ORPHANS_S):
            send_signal(running, signal.SIGKILL)
        left = process_family(record.pid, record.started, environment)  # processes started meanwhile
        send_signal(left, signal.SIGKILL)
        if not wait_for_exit({**running, **left}, _KILLED_S):
            raise Unavailable(f"the local Ray (process {record.pid}) does not end: kill it manually")
    except PermissionError:
        raise Unavailable(f"the local Ray (process {record.pid}) belongs to another user") from None
    shutil.rmtree(record.temp_dir, ignore_errors=True)  # created by _start; holds only logs and sockets


class _EndedEarly(Exception):
    """The head ended before it was ready."""


class _Deadline:
    """A wait with a time-out that reports regularly what it is for."""

    def __init__(self, timeout_s: float, report: Callable[[str], None]) -> None:
        self._began = self._reported_at = time.monotonic()
        self._timeout_s = timeout_s
        self._report = report

    def is_over(self) -> bool:
        return time.monotonic() > self._began + self._timeout_s

    def pause(self, what: str) -> None:
        """Sleep for a moment; `what`: what is awaited, for the reports."""
        now = time.monotonic()
        if now >= self._reported_at + _REPORT_EVERY_S:
            self._reported_at = now
            self._report(f"waiting for {what}, {now - self._began:.0f} of up to {self._timeout_s:.0f} s")
        time.sleep(_POLL_S)


def _start(
    data_dir: Path,
    num_cpus: int | None,
    client_port: int | None,
    deadline: _Deadline,
    is_bare: bool,
    meanwhile: Callable[[], None],
) -> LocalRay:
    ports = free_ports(7)
    if client_port is not None:
        require_client_port(client_port)
        ports[1] = client_port
    temp_dir = _short_temp_dir()
    log_path = _log_path(data_dir)
    with (
        open(log_path, "wb", opener=private_opener) as log,
        _marker_path(data_dir).open("wb") as marker,
        _locked_folder(_folder(data_dir), fcntl.LOCK_EX) as own,
        _locked_folder(Path(temp_dir), fcntl.LOCK_SH) as kept,  # else systemd-tmpfiles empties it after some days
    ):
        fcntl.flock(marker, fcntl.LOCK_EX)  # the head inherits the lock, and holds it until it ends
        process = subprocess.Popen(
            [*_command(temp_dir, ports, num_cpus), *(["--bare"] if is_bare else [])],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            cwd=data_dir,
            env=_child_environment(data_dir, temp_dir),
            pass_fds=[marker.fileno(), own, kept],
        )
        number = os.fstat(marker.fileno()).st_ino
    record = LocalRay(
        process.pid,
        start_time(process.pid),
        temp_dir,
        ports[1],
        ports[2],
        mark=number,
        data_dir=str(data_dir.absolute()),
    )
    try:
        write_durably(_record_path(data_dir), msgspec.json.encode(record))
        write_durably(_folder(data_dir) / "targets.json", _targets(ports[6]))
        meanwhile()
        ready = _inner(temp_dir) / ADDRESS_FILE
        while not (ready.exists() and ready.read_text().strip()):
            if process.poll() is not None:
                raise _EndedEarly(f"the local Ray ended with status {process.returncode}; {_log_tail(log_path)}")
            if deadline.is_over():
                raise Unavailable(f"the local Ray was not ready in time; {_log_tail(log_path)}")
            deadline.pause("the local Ray to be ready")
        parts = children_named(process.pid, VITAL_PARTS)
        record = msgspec.structs.replace(record, address=ready.read_text().strip(), parts=parts)
        write_durably(_record_path(data_dir), msgspec.json.encode(record))
    except BaseException:
        _end(record)
        _record_path(data_dir).unlink(missing_ok=True)
        raise
    return record


@contextlib.contextmanager
def _locked_folder(folder: Path, kind: int) -> Iterator[int]:
    """Yield a descriptor that locks a folder."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):  # not all file systems can lock folders
            fcntl.flock(descriptor, kind)
        yield descriptor
    finally:
        os.close(descriptor)


def _targets(metrics_port: int) -> bytes:
    """Return where Prometheus finds the metrics, in the format of its `file_sd_configs`."""
    return msgspec.json.encode([{"targets": [f"{LOOPBACK}:{metrics_port}"]}])


def _command(temp_dir: str, ports: list[int], num_cpus: int | None) -> list[str]:
    command = [
        *(sys.executable, "-m", "timetier.actors.ray_head", "start", "--head", "--block", "--disable-usage-stats"),
        f"--temp-dir={_inner(temp_dir)}",
        f"--port={ports[0]}",
        f"--ray-client-server-port={ports[1]}",
        f"--dashboard-port={ports[2]}",
        f"--dashboard-agent-listen-port={ports[3]}",
        # Ray could choose these itself, but then its server for `ray://` clients waits at most 30 s until they are
        # known, and shuts down the whole Ray if that is not enough.
        f"--runtime-env-agent-port={ports[4]}",
        f"--dashboard-agent-grpc-port={ports[5]}",
        f"--metrics-export-port={ports[6]}",
        # Each process takes any free port: from Ray's fixed range, two Rays on one machine would pick the same ones.
        "--min-worker-port=0",
        "--max-worker-port=0",
        f"--node-ip-address={LOOPBACK}",  # with any other address, most of its servers listen on all
        f"--dashboard-host={LOOPBACK}",
        "--include-dashboard=true",
        f"--object-store-memory={_OBJECT_STORE_BYTES}",
    ]
    return command if num_cpus is None else [*command, f"--num-cpus={num_cpus}"]


def settings_of_local_ray(data_dir: Path) -> dict[str, str]:
    """Return the environment variables by which a process authenticates to the Ray of a data folder."""
    return {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": str(_folder(data_dir).absolute() / "token"),
        "RAY_USAGE_STATS_ENABLED": "0",
    }


def _child_environment(data_dir: Path, temp_dir: str) -> dict[str, str]:
    mine = {k: v for k, v in with_own_isolation(os.environ).items() if k not in {"RAY_ADDRESS", "RAY_AUTH_TOKEN"}}
    return {
        **_LOW_IDLE_CPU,
        **_SPARE_NODES,
        # Ray's servers for jobs and for `ray://` call `ray.init` too. While a `uv run` that has started them is
        # running, they would upload their folder, which is the data folder.
        UV_SETTING: "0",
        **mine,
        **settings_of_local_ray(data_dir),
        # Despite its name this holds on Linux too. Without it, Ray replaces loopback by the machine's address.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "TMPDIR": str(_inner_tmp(temp_dir)),  # removed when the Ray is stopped, with the files of killed processes
        # By default Ray waits 30 s after SIGTERM for actors to end by themselves, but they end only on request.
        "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",
        # Ray renames its processes, and would overwrite the environment by which those with a session of their own are
        # found.
        "SPT_NOENV": "1",
        "RAY_worker_niceness": "0",  # at Ray's default of 15 any busy program starves nodes, and slows their peers
        # Ray forks the server of each `ray://` session from a process with gRPC threads. gRPC's fork handlers, on by
        # default, often abort the child, and the client then waits for minutes. Ray sets its own value for workers.
        "GRPC_ENABLE_FORK_SUPPORT": "0",
        **_LONG_TIMEOUTS,
    }


@contextlib.contextmanager
def _start_lock(data_dir: Path, deadline: _Deadline) -> Iterator[None]:
    """Hold the lock under which one process starts the Ray of a data folder; others wait, and then find it."""
    with open(_folder(data_dir) / "lock", "w", opener=private_opener) as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if deadline.is_over():
                    raise Unavailable(f"another process is starting the Ray of {data_dir}: try again later") from None
                deadline.pause("another process that is starting or ending this Ray")
        yield


def _folder(data_dir: Path) -> Path:
    return data_dir / "ray"


def _record_path(data_dir: Path) -> Path:
    return _folder(data_dir) / "head.json"


def _marker_path(data_dir: Path) -> Path:
    return _folder(data_dir) / "running"


def _log_path(data_dir: Path) -> Path:
    return _folder(data_dir) / "head.log"


def _logs_of_ray(record: LocalRay) -> Path:
    return _inner(record.temp_dir) / "session_latest" / "logs"


def _changed_at(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0


def _ready_record(data_dir: Path) -> LocalRay | None:
    """Return the record of this folder's own Ray if that has become ready, whether it still runs or not."""
    record = _read_record(data_dir)
    return record if record is not None and record.address and _is_own(data_dir, record) else None


def _is_own(data_dir: Path, record: LocalRay) -> bool:
    """Return whether a head was started from this folder, and not from one that this folder is a copy of."""
    if not record.mark:
        return True
    if _is_running(record):
        return is_locked(_folder(data_dir), _marker_path(data_dir).name)
    try:
        return _marker_path(data_dir).stat().st_ino == record.mark
    except FileNotFoundError:
        return False  # the folder is an incomplete copy


def _read_record(data_dir: Path) -> LocalRay | None:
    try:
        return msgspec.json.decode(_record_path(data_dir).read_bytes(), type=LocalRay)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        path = _record_path(data_dir)
        raise Unavailable(f"{path} is damaged ({error}): stop that Ray manually, then remove the file") from None


def _is_running(record: LocalRay) -> bool:
    return bool(record.started) and start_time(record.pid) == record.started


def _short_temp_dir() -> str:
    usual = tempfile.gettempdir()
    made = tempfile.mkdtemp(prefix="tt-ray-", dir=usual if len(usual) + 16 <= _LONGEST_TEMP_DIR else "/tmp")
    _inner_tmp(made).mkdir()
    return made


def _inner(temp_dir: str) -> Path:
    """Return Ray's own folder. Ray makes it accessible to all users, so it is inside a private one."""
    return Path(temp_dir) / "r"


def _inner_tmp(temp_dir: str) -> Path:
    """Return the TMPDIR of Ray's processes."""
    return Path(temp_dir) / "t"


def _log_tail(log_path: Path) -> str:
    lines = [line.strip() for line in log_path.read_text(errors="replace").splitlines() if line.strip()]
    return f"the end of {log_path}: {' | '.join(lines[-3:]) or '(empty)'}"
