"""The systems of the comparison: how each is started on loopback in a folder of its own, and stopped.

Each but PostgreSQL has three copies of everything, and acknowledges a write only when it is on disk. README.md lists
their differences.
"""

from __future__ import annotations

import contextlib
import http.client
import importlib.metadata
import importlib.util
import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

from timetier.actors.runtime.local_ray import LocalRay, start_local_ray, stop_local_ray
from timetier.actors.runtime.processes import process_family

from ..harness.plots import BLUE, GREEN, GREY, ORANGE, PURPLE, RED
from ..harness.processes import ServerProcesses, StartError, free_ports, wait_until
from ..harness.slow_disk import SlowDisk

TITLES = {"timetier": "TimeTier", "redis": "Redis", "etcd": "etcd", "postgres": "PostgreSQL"}
TITLES |= {"mongodb": "MongoDB, linearizable", "mongodb-default": "MongoDB, default"}
LINES: dict[str, dict[str, Any]] = {  # in plots; they differ by more than colour
    "timetier": {"color": BLUE, "linestyle": "-"},
    "redis": {"color": ORANGE, "linestyle": "--"},
    "etcd": {"color": GREY, "linestyle": ":"},
    "postgres": {"color": PURPLE, "linestyle": "-."},
    "mongodb": {"color": GREEN, "linestyle": (0, (6, 1))},
    "mongodb-default": {"color": RED, "linestyle": (0, (3, 1, 1, 1, 1, 1))},
}
REPLICAS = 3
REDIS_DUMP = "dump.rdb"
# Short sorted sets stay packed, which takes a fraction of the memory and of the time to load them.
REDIS_FOR_DUMPS = ("--zset-max-listpack-value", "256", "--zset-max-listpack-entries", "256")
POSTGRES_DATA = "data"
MONGO_DATA = "mongod-0"
_PACKAGES = (
    *("timetier", "ray", "numpy", "rocksdict"),
    *("redis", "hiredis", "python3-etcd3", "grpcio", "protobuf", "asyncpg", "pymongo"),
)
_ADMIN = "bench"  # user of the database
_OTHER_USER = "nobody"  # PostgreSQL refuses to run as root
_DEBIAN = Path("/usr/lib/postgresql")  # its programs by version, which are not on the PATH
_MONGO_OPTIONS = (
    *("--bind_ip", "127.0.0.1", "--replSet", "bench", "--oplogSize", "256"),
    *("--quiet", "--slowms", "1000000"),  # else it logs the calls that queue up
    *("--wiredTigerCollectionBlockCompressor", "none", "--wiredTigerJournalCompressor", "none"),  # values are noise
    # Its own recording of statistics. Free monitoring, which sent them to its makers, is gone since version 7.
    *("--setParameter", "diagnosticDataCollectionEnabled=false"),
    *("--setParameter", "minSnapshotHistoryWindowInSeconds=0"),  # old versions would take room in the cache
    *("--setParameter", "shutdownTimeoutMillisForSignaledShutdown=100"),
)
_START_S = 600.0  # of a Ray, on a slow machine


class System(Protocol):
    """A system under test. `name`: its key in reports.

    `client`: what a worker needs to open a client of it, ready for JSON.
    """

    name: str
    title: str
    client: dict[str, Any]

    def why_missing(self) -> str | None:
        """Return why it can't be measured here and what to do, or None."""

    def start(self, folder: Path) -> None:
        """Start it with its data in `folder`. Raises StartError; it has to be stopped even then."""

    def parts(self, info: Mapping[str, Any]) -> dict[str, list[int]]:
        """Return pids by part of the system, without the client.

        `info`: what the worker reported after it had connected.
        """

    def data_pids(self, info: Mapping[str, Any]) -> list[int]:
        """Return the pids of the processes that hold all the data, for their memory."""

    def stop(self) -> None:
        """Stop its processes, whatever state it is in."""


class TimeTier:
    """A cluster of the embedded default configuration, in a Ray of its own. The worker starts its actors."""

    name, title = "timetier", "TimeTier"

    def __init__(self, *, engine: Path | None = None, cache_mb: int = 0, cache_nodes: int = 1) -> None:
        """Prepare it. `engine`: what its storage nodes start on; then `cache_mb` is the budget of its cache node."""
        self.client: dict[str, Any] = (
            {"cache_nodes": cache_nodes} if engine is None else {"engine": str(engine), "cache_mb": cache_mb}
        )
        self._folder: Path | None = None
        self._ray: LocalRay | None = None

    def why_missing(self) -> str | None:
        return None

    def start(self, folder: Path) -> None:
        self._folder = folder
        self._ray = start_local_ray(folder, timeout_s=_START_S)
        self.client["folder"] = str(folder)

    def parts(self, info: Mapping[str, Any]) -> dict[str, list[int]]:
        assert self._ray is not None, "it has been started"
        nodes: dict[str, int] = info["nodes"]
        environment = f"TMPDIR={self._ray.temp_dir}/t"
        everything = {self._ray.pid, *process_family(self._ray.pid, self._ray.started, environment)}
        by_tier = {
            tier: [pid for name, pid in nodes.items() if name.startswith(tier)] for tier in ("storage", "cache", "cold")
        }
        return {**by_tier, "ray": sorted(everything - set(nodes.values()))}

    def data_pids(self, info: Mapping[str, Any]) -> list[int]:
        return [pid for name, pid in info["nodes"].items() if name.startswith("storage")]

    def stop(self) -> None:
        if self._folder is not None:
            stop_local_ray(self._folder)


class _OtherSystem:
    """A system other than TimeTier, whose servers are child processes. `client`: where they listen."""

    def __init__(self) -> None:
        self.client: dict[str, Any] = {}
        self._processes: ServerProcesses | None = None

    def parts(self, info: Mapping[str, Any]) -> dict[str, list[int]]:
        return {"servers": self.data_pids(info)}

    def data_pids(self, info: Mapping[str, Any]) -> list[int]:
        return self._processes.pids if self._processes else []

    def stop(self) -> None:
        if self._processes is not None:
            self._processes.stop()


class Redis(_OtherSystem):
    """A primary and two replicas; every command is in the append-only file, and on disk, before it is acknowledged."""

    name, title = "redis", "Redis"

    def __init__(self, *, unix: bool = False, dump: Path | None = None, disk: SlowDisk | None = None) -> None:
        """Prepare it. `unix`: clients use a Unix socket, as TimeTier's do on the machine of a node.

        `dump`: what the primary reads at `RedisClient.load_dump`. `disk`: what the servers run on.
        """
        super().__init__()
        self._unix, self._dump, self._prefix = unix, dump, disk.prefix if disk else []

    def why_missing(self) -> str | None:
        return _why_missing("redis-server", "redis-server", {"redis": "redis", "hiredis": "hiredis"})

    def start(self, folder: Path) -> None:
        import redis

        self._processes = ServerProcesses(folder)
        ports = free_ports(REPLICAS)
        for number, port in enumerate(ports):
            home = folder / f"redis-{number}"
            home.mkdir()
            command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(home), "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
            command += ["--repl-diskless-sync-delay", "0"]
            if self._dump is not None:
                command += ["--enable-debug-command", "local", *REDIS_FOR_DUMPS]
            if number:
                command += ["--replicaof", "127.0.0.1", str(ports[0])]
            elif self._unix:
                command += ["--unixsocket", str(folder / "redis.sock")]
            self._processes.start(f"redis-{number}", [*self._prefix, *command])
        primary = redis.Redis(port=ports[0])

        def replicated() -> bool:
            state = primary.info("replication")
            return all(state.get(f"slave{number}", {}).get("state") == "online" for number in range(REPLICAS - 1))

        wait_until(replicated, self._processes)
        primary.close()
        if self._dump is not None:
            (folder / "redis-0" / REDIS_DUMP).unlink(missing_ok=True)  # it may have written one for the replicas
            (folder / "redis-0" / REDIS_DUMP).symlink_to(self._dump)
        self.client = {"unix_socket_path": str(folder / "redis.sock")} if self._unix else {"port": ports[0]}


@contextlib.contextmanager
def writing_redis_dump(folder: Path) -> Iterator[Any]:
    """Provide a client of an empty Redis, and then save its data as `REDIS_DUMP` in `folder`. Raises StartError."""
    import redis

    processes = ServerProcesses(folder)
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), "--save", ""]
    try:
        processes.start("redis", [*command, "--rdbcompression", "no", *REDIS_FOR_DUMPS])
        with redis.Redis(port=port, socket_timeout=None) as client:
            wait_until(lambda: bool(client.ping()), processes)
            yield client
            client.save()
    finally:
        processes.stop()


class Etcd(_OtherSystem):
    """Three members; reads are linearizable, as by default. The client connects to the leader."""

    name, title = "etcd", "etcd"
    leader = 0  # its number, when they had started

    def why_missing(self) -> str | None:
        return _why_missing("etcd", "etcd-server", {"etcd3": "python3-etcd3", "grpc": "grpcio"})

    def start(self, folder: Path) -> None:
        self._processes = ServerProcesses(folder)
        ports = free_ports(2 * REPLICAS)
        clients, peers = ports[:REPLICAS], ports[REPLICAS:]
        members = ",".join(f"m{number}=http://127.0.0.1:{port}" for number, port in enumerate(peers))
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            command = ["etcd", "--name", f"m{number}", "--data-dir", str(folder / f"etcd-{number}")]
            command += ["--listen-client-urls", f"http://127.0.0.1:{client}"]
            command += ["--advertise-client-urls", f"http://127.0.0.1:{client}"]
            command += ["--listen-peer-urls", f"http://127.0.0.1:{peer}"]
            command += ["--initial-advertise-peer-urls", f"http://127.0.0.1:{peer}"]
            command += ["--initial-cluster", members, "--initial-cluster-state", "new"]
            command += ["--max-txn-ops", "10000", "--quota-backend-bytes", str(8 << 30)]
            command += ["--logger", "zap", "--log-level", "error"]
            self._processes.start(f"etcd-{number}", command)
        found: list[int] = []

        def has_leader() -> bool:
            found[:] = [port for port in clients if _leads(port)]
            return len(found) == 1

        wait_until(has_leader, self._processes)
        self.client, self.leader = {"port": found[0]}, clients.index(found[0])

    def stop(self) -> None:
        if self._processes is not None:
            self._processes.stop(signal.SIGKILL)  # else the leader tries for seconds to hand over to a member that ends


class Postgres(_OtherSystem):
    """One server without replicas."""

    name, title = "postgres", "PostgreSQL"

    def __init__(
        self,
        *,
        settings: Mapping[str, str] | None = None,
        unix: bool = False,
        data: Path | None = None,
        disk: SlowDisk | None = None,
    ) -> None:
        """Prepare it. `settings`: of the server. `unix`: clients use a Unix socket. `disk`: what it runs on.

        `data`: the folder `POSTGRES_DATA` of a server that was stopped; this one starts on a copy.
        """
        super().__init__()
        self._settings, self._unix, self._data, self._disk = settings or {}, unix, data, disk

    def why_missing(self, modules: Mapping[str, str] | None = None) -> str | None:
        """`modules`: those of another client than asyncpg, with their packages."""
        found = postgres_programs()
        program = str(found / "initdb") if found else "initdb"
        return _why_missing(program, "postgresql", modules or {"asyncpg": "asyncpg"})

    def parts(self, info: Mapping[str, Any]) -> dict[str, list[int]]:
        """Return the pids of the server, with a process for each connection: the client has opened all of them."""
        return {"servers": [pid for server in self.data_pids(info) for pid in (server, *_children(server))]}

    def start(self, folder: Path) -> None:
        programs = postgres_programs()
        assert programs is not None, "`why_missing` has found it"
        data, disk = folder / POSTGRES_DATA, self._disk
        if self._data is not None:
            shutil.copytree(self._data, data)
        prefix = _as_other_user([folder, disk.folder] if disk else [folder]) if os.geteuid() == 0 else []
        if self._data is None:
            made = subprocess.run(
                [*prefix, programs / "initdb", "-D", data, "-U", _ADMIN, "-A", "trust", "-E", "UTF8", "--no-locale"],
                capture_output=True,
                cwd=folder,
                check=False,
            )
            if made.returncode:
                raise StartError(f"initdb failed: {made.stderr.decode(errors='replace').strip()}")
        host = str(folder) if self._unix else "127.0.0.1"
        (port,) = free_ports(1)
        settings = {
            "listen_addresses": "" if self._unix else host,
            "port": port,
            "unix_socket_directories": host if self._unix else "",
            "shared_buffers": "1GB",
            **self._settings,
        }
        command = [*prefix, *(disk.prefix if disk else ()), str(programs / "postgres"), "-D", str(data)]
        self._processes = ServerProcesses(folder)
        self._processes.start("postgres", [*command, *(f"--{name}={value}" for name, value in settings.items())])
        ready = [str(programs / "pg_isready"), "-q", "-h", host, "-p", str(port)]
        wait_until(lambda: subprocess.run(ready, check=False).returncode == 0, self._processes)
        self.client = {"host": host, "port": port, "user": _ADMIN, "database": "postgres"}


class Mongo(_OtherSystem):
    """A replica set whose first member is the primary. Its client asks for writes that a majority has journalled."""

    def __init__(
        self,
        name: str = "mongodb",
        *,
        members: int = REPLICAS,
        cache_mb: int = 1_024,
        data: Path | None = None,
        disk: SlowDisk | None = None,
    ) -> None:
        """Prepare it. `name`: `mongodb` reads linearizably, `mongodb-default` does not. `cache_mb`: of each member.

        `data`: the folder `MONGO_DATA` of a set that was stopped; each starts on a copy. `disk`: for all members.
        """
        super().__init__()
        self.name, self.title = name, TITLES[name]
        self._members, self._cache_mb, self._data, self._prefix = members, cache_mb, data, disk.prefix if disk else []

    def why_missing(self) -> str | None:
        return _why_missing("mongod", "mongodb", {"pymongo": "pymongo"}, "micromamba install -c conda-forge")

    def start(self, folder: Path) -> None:
        import pymongo

        self._processes = ServerProcesses(folder)
        ports = free_ports(self._members)
        for number, port in enumerate(ports):
            home = folder / f"mongod-{number}"
            if self._data is None:
                home.mkdir()
            else:
                shutil.copytree(self._data, home)
            command = ["mongod", "--port", str(port), "--dbpath", str(home), "--unixSocketPrefix", str(folder)]
            # Its option for the cache takes no less than 256 MB.
            command += ["--wiredTigerEngineConfigString", f"cache_size={self._cache_mb}M", *_MONGO_OPTIONS]
            self._processes.start(home.name, [*self._prefix, *command])
        members = [{"_id": at, "host": f"127.0.0.1:{port}", "priority": int(not at)} for at, port in enumerate(ports)]
        config = {"_id": "bench", "version": 1, "members": members}
        with contextlib.ExitStack() as stack:
            clients: list[Any] = [
                stack.enter_context(pymongo.MongoClient(host, directConnection=True, serverSelectionTimeoutMS=200))
                for host in (f"127.0.0.1:{port}" for port in ports)
            ]
            wait_until(lambda: all(client.admin.command("ping") for client in clients), self._processes)
            primary = clients[0].admin
            # A copy has the members and ports of the set that wrote it.
            change = {"replSetReconfig": config, "force": True} if self._data else {"replSetInitiate": config}
            wait_until(lambda: bool(primary.command(change)), self._processes)

            def is_up() -> bool:
                if not all(client.admin.command("hello").get("secondary") for client in clients[1:]):
                    return False
                if not (is_primary := bool(primary.command("hello")["isWritablePrimary"])):
                    primary.command("replSetStepUp")  # else it waits ten seconds for an election
                return is_primary

            wait_until(is_up, self._processes)
        self.client = {"socket": str(folder / f"mongodb-{ports[0]}.sock"), "linearizable": self.name == "mongodb"}

    def stop(self) -> None:
        if self._processes is not None:  # the files of a lone member are kept
            self._processes.stop(signal.SIGKILL if self._members > 1 else signal.SIGTERM)


def versions() -> dict[str, str]:
    """Return the versions of Python, packages and servers, without those that are not installed."""
    found = {"python": sys.version.split()[0]}
    for package in _PACKAGES:
        try:
            found[package] = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            continue  # an optional one
    servers = {
        "redis-server": "redis-server",
        "etcd": "etcd",
        "mongod": "mongod",
        "postgres": str((postgres_programs() or Path()) / "postgres"),
    }
    for program, path in servers.items():
        try:
            done = subprocess.run([path, "--version"], capture_output=True, text=True, timeout=10, check=True)
        except (OSError, subprocess.SubprocessError):
            continue  # missing, which is reported elsewhere
        found[program] = done.stdout.splitlines()[0].strip()
    return found


def postgres_programs() -> Path | None:
    """Return the folder with `initdb` and `postgres`, None if they are not installed."""
    on_path = shutil.which("initdb")
    folders = [Path(on_path).resolve().parent] if on_path else []
    folders += sorted(_DEBIAN.glob("*/bin"), reverse=True)
    return next((folder for folder in folders if (folder / "postgres").exists()), None)


def _children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _as_other_user(folders: list[Path]) -> list[str]:
    """Give `folders` to a user without privileges, and return how to begin its commands."""
    user = pwd.getpwnam(_OTHER_USER)
    for folder in folders:
        for path in (*folder.rglob("*"), folder):
            os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)
        folder.chmod(0o700)
        folder.parent.chmod(0o711)  # so that the user reaches it
    return ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"]


def call_etcd(port: int, path: str, request: Mapping[str, Any]) -> Any:
    """Return the answer of a member's HTTP gateway. Raises OSError, or StartError if it refuses."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60.0)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(request))
        response = connection.getresponse()
        if response.status != 200:
            raise StartError(f"etcd answers {path} with {response.status}: {response.read(200)!r}")
        return json.load(response)


def _leads(port: int) -> bool:
    """Return whether the member at a port reports that it is the leader. Raises errors while it is not up."""
    status = call_etcd(port, "maintenance/status", {})
    return bool(status.get("leader") == status["header"]["member_id"])


def _why_missing(
    program: str, package: str, modules: Mapping[str, str], install: str = "apt-get install"
) -> str | None:
    """Return how to install what is missing, or None. `modules`: imported module to package name."""
    needed = []
    if shutil.which(program) is None:
        needed.append(f"`{install} {package}` ({program} is not on the PATH)")
    absent = [name for module, name in modules.items() if importlib.util.find_spec(module) is None]
    if absent:
        needed.append(f"`pip install {' '.join(absent)}` (or `pip install -e '.[bench]'`)")
    return " and ".join(needed) or None
