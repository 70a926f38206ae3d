"""The HTTP gateway beside etcd's, by `wrk`; the memory of idle event streams; what it costs to connect.

    python -m benchmarks.gateway          # two minutes; needs Debian's packages wrk and etcd-server

The default cluster with one gateway, and the leader of three members of etcd, take turns with 64 connections on
loopback. Reads are linearizable, of one random item of 200 bytes, with warm caches. Writes are durable, each a new item
of a random existing timeline. TimeTier checks a token; etcd has no authentication. Ratios are medians of those within a
round. The exit status is 1 if any request fails, or a read lacks its value.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import random
import resource
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import click
from timetier import Table, connect, connect_async
from timetier.actors.temporary import running_cluster
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.model.config.model import GatewayConfig, load_config

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.nodes import with_one_replica
from .harness.processes import Spinners, StartError, WorkerError, cpu_by_part, memory_bytes
from .systems.servers import TITLES, Etcd, call_etcd, versions

NAMESPACE = "timetier-gateway"
TABLE = "bench"
CONNECTIONS = 64
PER_OWNER = 25
VALUE = base64.b64encode(random.Random(0).randbytes(150)).decode()  # text, since it is an argument of wrk
_ETCD_VALUE = base64.b64encode(VALUE.encode()).decode()
_PER_CALL = 1_000
_MAX_WAIT_S = 120

# wrk itself counts only statuses from 400 as errors, and etcd answers 200 for a missing key.
_WRK = """
wrong = 0
local thread
function setup(only) thread = only end
function init(args)
  method, path, body, expected = args[1], args[2], args[3], args[4]
  owners, items, number = tonumber(args[5]), tonumber(args[6]), tonumber(args[7])
  wrk.headers["Authorization"] = os.getenv("AUTHORIZATION")
  math.randomseed(number)
end
function request()
  number = number + 1
  local owner, item = math.random(owners) - 1, items > 0 and math.random(items) - 1 or number
  return wrk.format(method, path:format(owner, item), nil, body ~= "" and body:format(owner, item) or nil)
end
function response(status, headers, text)
  if status < 200 or status > 299 or not (text or ""):find(expected, 1, true) then wrong = wrong + 1 end
end
function done(summary, latency)
  local e = summary.errors
  print(string.format('{"requests": %d, "per_s": %f, "p50_ms": %f, "p99_ms": %f, "failed": %d}',
    summary.requests, summary.requests / summary.duration * 1e6, latency:percentile(50) / 1e3,
    latency:percentile(99) / 1e3, thread:get("wrong") + e.connect + e.read + e.write + e.timeout))
end
"""

# The first read belongs to it: else a client could put its work off.
_CONNECT = """
import ctypes, json, os, sys, time
from pathlib import Path
PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # a helper process is an orphan: this makes it a child
cpu, wall = time.process_time(), time.perf_counter()
import timetier
arguments, table = json.load(sys.stdin)
with timetier.connect(*arguments.pop("address"), **arguments) as store:
    store.table(table).get("nobody", 0)
    found = {"cpu_s": time.process_time() - cpu, "wall_s": time.perf_counter() - wall, "mb": 0, "threads": 0}
    helpers = [pid for file in Path("/proc/self/task").glob("*/children") for pid in file.read_text().split()]
    found["cpu_s"] += os.times().children_user + os.times().children_system
    for pid in helpers:
        user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        found["cpu_s"] += (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    for pid in ("self", *helpers):
        status = dict(line.split(":", 1) for line in open(f"/proc/{pid}/status"))
        found["mb"] += int(status["VmRSS"].split()[0]) * 1024 / 1e6
        found["threads"] += int(status["Threads"])
    print(json.dumps(found | {"imports_ray": "ray" in sys.modules, "helpers": len(helpers)}))
"""


@dataclass(frozen=True)
class Size:
    """Of a run. `owners`: that are read, and as many that are written. `seconds`: of each turn."""

    owners: int = 4_000
    streams: int = 2_000
    rounds: int = 5
    seconds: int = 3


QUICK = Size(owners=40, streams=20, rounds=1, seconds=1)


@dataclass(frozen=True)
class Requests:
    """What wrk sends. `path` and `body` are formats of the numbers of an owner and an item.

    `expected`: part of each answer. `items`: of an owner, to choose from; 0 = each request names a new one.
    """

    port: int
    method: str
    path: str
    body: str = ""
    expected: str = ""
    items: int = 0
    token: str = ""


def run_wrk(requests: Requests, size: Size, turn: int, folder: Path) -> dict[str, float]:
    """Return the figures of one turn. Each `turn` writes other items. Raises WorkerError."""
    script = folder / "requests.lua"
    script.write_text(_WRK)
    command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{size.seconds}", f"--timeout={_MAX_WAIT_S}", "-s", str(script)]
    command += [f"http://127.0.0.1:{requests.port}", "--", requests.method, requests.path, requests.body]
    command += [requests.expected, str(size.owners), str(requests.items), str((turn + 1) * 1_000_000)]
    found = _figures_of(command, {"AUTHORIZATION": f"Bearer {requests.token}"} if requests.token else {})
    if found["requests"] or found["failed"]:
        return found
    if size.seconds > _MAX_WAIT_S:
        raise WorkerError(f"{requests.method} {requests.path}: no answer in {size.seconds} s")
    return run_wrk(requests, replace(size, seconds=4 * size.seconds), turn, folder)  # too short for this machine


def _figures_of(command: list[str], environment: Mapping[str, str], given: str = "") -> dict[str, float]:
    """Run a program in a session of its own, like the servers, and return the JSON of its last line."""
    done = subprocess.run(
        command, input=given, env=os.environ | environment, capture_output=True, text=True, start_new_session=True
    )
    if done.returncode:
        raise WorkerError(f"{command[0]} ended with status {done.returncode}: {(done.stderr or done.stdout)[-500:]}")
    found: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return found


def load(table: Table, port: int, etcd_port: int, token: str, size: Size) -> dict[str, dict[str, Requests]]:
    """Give both systems the same items, and return the requests by workload and system."""
    # An owner and a timestamp are 24 letters and digits, which is valid base64: so they are etcd's key as they stand.
    recent = str(int(time.time()) // 100 - 1)
    items = [
        (f"{kind}{owner:07d}", int(f"{recent}{item:08d}"))
        for kind, count in (("r", PER_OWNER), ("w", 1))
        for owner in range(size.owners)
        for item in range(count)
    ]
    for first in range(0, len(items), _PER_CALL):
        keys = items[first : first + _PER_CALL]
        table.put_many([(owner, timestamp, VALUE.encode()) for owner, timestamp in keys])
        table.get_many(keys)
        puts = [{"requestPut": {"key": f"{owner}{timestamp}", "value": _ETCD_VALUE}} for owner, timestamp in keys]
        call_etcd(etcd_port, "kv/txn", {"success": puts})
    read, write = (f"/v1/tables/{TABLE}/owners/{kind}%07d/items/{recent}%08d" for kind in "rw")
    get = json.dumps({"key": f"r%07d{recent}%08d"})
    put = json.dumps({"key": f"w%07d{recent}%08d", "value": _ETCD_VALUE})
    return {
        "reads": {
            "timetier": Requests(port, "GET", read, "", VALUE, PER_OWNER, token),
            "etcd": Requests(etcd_port, "POST", "/v3/kv/range", get, _ETCD_VALUE, PER_OWNER),
        },
        "writes": {
            "timetier": Requests(port, "PUT", write, VALUE, "version", token=token),
            "etcd": Requests(etcd_port, "POST", "/v3/kv/put", put, "revision"),
        },
    }


def in_turns(
    systems: Mapping[str, Requests], parts: Mapping[str, list[int]], size: Size, folder: Path
) -> dict[str, list[dict[str, float]]]:
    """Return each system's figures by round, with the CPU time that each part has used for a request."""
    found: dict[str, list[dict[str, float]]] = {name: [] for name in systems}
    for turn in range(size.rounds):
        for name in sorted(systems, reverse=turn % 2 == 1):
            before = cpu_by_part(parts)
            figures = run_wrk(systems[name], size, turn, folder)
            for part, seconds in cpu_by_part(parts).items():
                figures[f"{part}_us"] = (seconds - before[part]) * 1e6 / max(1, figures["requests"])
            found[name].append(figures)
    return found


def idle_streams(table: Table, port: int, token: str, parts: Mapping[str, list[int]], count: int) -> Report:
    """Return MB by part before and with streams of one owner each. Raises WorkerError unless all of them work."""

    def memory() -> dict[str, float]:
        return {part: sum(map(memory_bytes, pids)) / 1e6 for part, pids in parts.items()}

    def receive(stream: socket.socket, text: bytes) -> None:
        received = b""
        while text not in received:
            piece = stream.recv(4096)
            received += piece
            if not piece or received.startswith((b"HTTP/1.1 4", b"HTTP/1.1 5")):
                raise WorkerError(f"an event stream failed: {received[-300:]!r}")

    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    before = memory()
    with contextlib.ExitStack() as stack:
        streams = []
        for number in range(count):
            stream = stack.enter_context(socket.create_connection(("127.0.0.1", port), _MAX_WAIT_S))
            request = f"GET /v1/tables/{TABLE}/watch?owner=s{number} HTTP/1.1\r\nHost: 127.0.0.1\r\n"
            stream.sendall(f"{request}Authorization: Bearer {token}\r\n\r\n".encode())
            receive(stream, b"event: start")
            streams.append(stream)
        time.sleep(count / 400)  # until their polls have reached the nodes, and some have been renewed
        after = memory()
        table.append_many([(f"s{number}", b"awake") for number in range(count)])
        for stream in streams:
            receive(stream, b"awake")
    return {"count": count, "before_mb": before, "with_mb": after}


def connecting(url: str, token: str, rounds: int, folder: Path) -> dict[str, list[dict[str, float]]]:
    """Return by client what new processes and their helpers need to import `timetier`, connect and read once."""
    ways = {"light": {"address": [url], "token": token}, "ray": {"address": [], "namespace": NAMESPACE}}
    found: dict[str, list[dict[str, float]]] = {name: [] for name in ways}
    for _ in range(rounds):
        for name, arguments in ways.items():
            command = [sys.executable, "-c", _CONNECT]
            found[name].append(_figures_of(command, {"TIMETIER_DATA": str(folder)}, json.dumps([arguments, TABLE])))
    return found


async def _new_token() -> str:
    async with await connect_async(namespace=NAMESPACE) as store:
        return await create_token(store, Rights(name="bench", tables=(TABLE,), verbs=VERBS))


def measure(folder: Path, size: Size) -> Report:
    """Run the whole benchmark."""
    for program, package in (("wrk", "wrk"), ("etcd", "etcd-server")):
        if shutil.which(program) is None:
            raise StartError(f"{program} is not on the PATH: `apt-get install {package}`")
    report: Report = {"machine": describe_machine(folder), "versions": versions(), "size": asdict(size)}
    config = load_config(None).model_copy(update={"gateway": GatewayConfig(port=0, token_requests_per_s=10_000_000)})
    etcd, spinners = Etcd(), Spinners()
    with contextlib.ExitStack() as stack:
        stack.callback(spinners.stop)
        stack.callback(etcd.stop)
        if size == QUICK:
            config = with_one_replica(config)
        else:
            spinners.start()
        progress("starting")
        etcd.start(folder)
        (folder / "data").mkdir()
        stack.enter_context(running_cluster(config, namespace=NAMESPACE, data_dir=folder / "data"))
        from timetier.actors.control.gateways import start_gateways  # imports Ray, whose settings are made by now

        (gateway,) = start_gateways(NAMESPACE)
        port, token = int(gateway["url"].rpartition(":")[2]), asyncio.run(_new_token())
        store = stack.enter_context(connect(namespace=NAMESPACE))
        table = store.table(TABLE)
        parts = {"gateway": [gateway["pid"]], "nodes": [node["pid"] for node in store.status()["nodes"].values()]}
        progress("event streams")  # first: later they would fit into memory that requests have freed
        report["streams"] = idle_streams(table, port, token, parts, size.streams)
        progress("connecting")
        report["connecting"] = connecting(gateway["url"], token, size.rounds, folder / "data")
        progress("loading")
        for workload, systems in load(table, port, etcd.client["port"], token, size).items():
            progress(workload)
            report[workload] = in_turns(systems, {**parts, "etcd": etcd.data_pids({})}, size, folder)
    turns = [turn for workload in ("reads", "writes") for turns in report[workload].values() for turn in turns]
    return {**report, "failed": sum(turn["failed"] for turn in turns)}


def _median(rounds: list[dict[str, float]], figure: str) -> float:
    return statistics.median(one[figure] for one in rounds)


def _ratio(rounds: Mapping[str, list[dict[str, float]]], of: str, to: str, figure: str) -> str:
    ratios = [a[figure] / b[figure] for a, b in zip(rounds[of], rounds[to], strict=True) if b[figure]]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else "unknown"


def text(report: Report) -> str:
    """Format the report."""
    lines = []
    for workload in ("reads", "writes"):
        lines.append(f"{workload} a second, TimeTier to etcd: {_ratio(report[workload], 'timetier', 'etcd', 'per_s')}")
        for name, parts in (("timetier", ("gateway", "nodes")), ("etcd", ("etcd",))):
            rounds = report[workload][name]
            per_s, p50, p99 = (_median(rounds, figure) for figure in ("per_s", "p50_ms", "p99_ms"))
            cpu = ", ".join(f"{part} {_median(rounds, f'{part}_us'):.0f} us" for part in parts)
            lines.append(f"  {TITLES[name]:8} {per_s:7,.0f}/s, p50 {p50:.1f} ms, p99 {p99:.1f} ms; CPU of each: {cpu}")
    lines.append(f"failed requests: {report['failed']}")
    streams = report["streams"]
    lines.append(f"{streams['count']:,} idle event streams:")
    for part, mb in streams["with_mb"].items():
        lines.append(f"  {part:8} {mb - streams['before_mb'][part]:+.1f} MB, to {mb:.1f} MB")
    cpu, wall = (_ratio(report["connecting"], "light", "ray", figure) for figure in ("cpu_s", "wall_s"))
    lines.append(f"import, connect and one read, light client to Ray client: CPU {cpu}, wall {wall}")
    for name, rounds in report["connecting"].items():
        cpu_s, wall_s, mb, threads = (_median(rounds, figure) for figure in ("cpu_s", "wall_s", "mb", "threads"))
        lines.append(f"  {name:8} CPU {cpu_s:.3f} s, wall {wall_s:.3f} s, {mb:.0f} MB, {threads:.0f} threads")
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Only check that it works.")
@click.option("--folder", type=click.Path(file_okay=False, path_type=Path), help="Where data go: chooses the disk.")
@output_options()
def main(output: Output, quick: bool, folder: Path | None) -> None:
    def run() -> Report:
        with temporary_folder("gateway", folder) as made:
            return measure(made.absolute(), QUICK if quick else Size())

    sys.exit(1 if output.run("gateway", run, text)["failed"] else 0)


if __name__ == "__main__":
    main()
