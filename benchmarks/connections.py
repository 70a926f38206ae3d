"""What the connections of many clients cost a node: memory, CPU while they are idle, and the time to let them in.

The server of a node runs in a process of its own, with default limits and no service behind it. Clients connect over a
Unix socket, TCP, and TLS (needs `openssl`). Each makes a small call, and then one with `--kilobytes` in each direction.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import ssl
import subprocess
import time
from multiprocessing.connection import Connection
from pathlib import Path

import click
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.base.support.open_files import allowed_connections
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, NodeTls, host_id
from timetier.cluster.model.config.defaults import NETWORK_MAX_CONNECTIONS
from timetier.cluster.model.messages import BlockBytes, Message, Ping
from timetier.cluster.model.placement.address import Address

from .harness.command import Output, Report, output_options, progress, temporary_folder
from .harness.machine import describe_machine
from .harness.processes import StartError, cpu_seconds, memory_bytes

_SECRET, _NODE = bytes(32), "node"
_CONNECTING, _CALLING = 500, 20  # clients at a time
_TIMEOUT_S, _IDLE_S = 120.0, 2.0
_COLUMNS = {"connect_s": "connect, s", "small_kb": "KiB each", "large_kb": "after large", "idle_cpu": "idle CPU, %"}


def _serve(way: str, folder: Path, parent: Connection) -> None:
    async def echo(message: Message) -> Message:
        return message

    async def serve() -> None:
        tls = None
        if way == "tls":
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(folder / "cert", folder / "key")
        path, host = (str(folder / "s"), None) if way == "unix" else (None, "127.0.0.1")
        server = DirectServer(echo, _SECRET, name=_NODE, unix_path=path, tcp_host=host, tls=tls)
        collect_rarely()
        parent.send(await server.start())
        await asyncio.to_thread(parent.poll, None)  # until the parent closes its end
        await server.stop()

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(serve())


async def _call_from_each(transports: list[DirectTransport], message: Message, at_once: int) -> None:
    left = iter(transports)

    async def work() -> None:
        for transport in left:
            await transport.call(_NODE, message, _TIMEOUT_S)

    await asyncio.gather(*[work() for _ in range(at_once)])


async def _load(address: Address, pid: int, tls: NodeTls | None, clients: int, kilobytes: int) -> Report:
    transports = [
        DirectTransport(_SECRET, host_id=host_id(), tls=tls, connect_timeout_s=_TIMEOUT_S) for _ in range(clients)
    ]
    for transport in transports:
        transport.update({_NODE: address})
    try:
        empty, began = memory_bytes(pid), time.monotonic()
        await _call_from_each(transports, Ping(), _CONNECTING)
        found = {"connect_s": time.monotonic() - began, "small_kb": (memory_bytes(pid) - empty) / clients / 1_024}
        await _call_from_each(transports, BlockBytes(bytes(kilobytes << 10)), _CALLING)
        busy_s = cpu_seconds([pid])
        await asyncio.sleep(_IDLE_S)
        found["idle_cpu"] = 100 * (cpu_seconds([pid]) - busy_s) / _IDLE_S
        return found | {"large_kb": (memory_bytes(pid) - empty) / clients / 1_024}
    except CallError as error:
        raise StartError(str(error)) from None
    finally:
        await asyncio.gather(*[transport.close() for transport in transports])


def _measure(clients: int, kilobytes: int) -> Report:
    if allowed_connections(clients) < clients:
        raise StartError("the limit of open files is too low: raise it, or pass fewer --clients")
    ways, processes = {}, multiprocessing.get_context("spawn")
    with temporary_folder("connections") as folder:
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node -keyout key "
        command += "-out cert -addext subjectAltName=IP:127.0.0.1"
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
        for way in ("unix", "tcp", "tls"):
            progress(way)
            tls = NodeTls(ssl.create_default_context(cafile=folder / "cert")) if way == "tls" else None
            ours, theirs = processes.Pipe()
            server = processes.Process(target=_serve, args=(way, folder, theirs), daemon=True)
            with theirs:
                server.start()
            assert server.pid is not None
            with ours:
                ways[way] = asyncio.run(_load(ours.recv(), server.pid, tls, clients, kilobytes))
            server.join()
        return {"machine": describe_machine(folder), "clients": clients, "ways": ways}


def _text(report: Report) -> str:
    lines = [f"{report['clients']:>7,} clients" + "".join(f"{title:>14}" for title in _COLUMNS.values())]
    lines += [f"{way:<15}" + "".join(f"{one[name]:14.1f}" for name in _COLUMNS) for way, one in report["ways"].items()]
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option(
    "--clients", type=click.IntRange(1, NETWORK_MAX_CONNECTIONS), default=NETWORK_MAX_CONNECTIONS, show_default=True
)
@click.option("--kilobytes", type=click.IntRange(1, 16_384), default=64, show_default=True)
@click.option("--quick", is_flag=True, help="100 clients, to check that the benchmark works.")
@output_options()
def main(clients: int, kilobytes: int, quick: bool, output: Output) -> None:
    output.run("connections", lambda: _measure(100 if quick else clients, kilobytes), _text)


if __name__ == "__main__":
    main()
