"""Lets the nodes of the harness be reached over TLS, as from another machine. It works with earlier harnesses too.

python -m benchmarks.ordinary.over_tls COMMAND...    # runs the node that the harness would start by this command
"""

from __future__ import annotations

import asyncio
import ssl
import subprocess
import sys
from pathlib import Path

from msgspec.structs import replace
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, NodeTls
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.placement.address import Address

from ..harness import nodes

PREFIX = (sys.executable, "-m", "benchmarks.ordinary.over_tls")
_HOST = "127.0.0.1"


def make_certificate(folder: Path) -> None:
    """Needs `openssl`."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node -keyout key "
    command += f"-out cert -addext subjectAltName=IP:{_HOST}"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)


def open_store(folder: Path, config: Config) -> AsyncStore:
    """Return a client of the cluster in `folder`. Needs a running event loop."""
    ports = {path.stem: int(path.read_text()) for path in folder.glob("*.port")}
    addresses = {name: Address(name, tcp_host=_HOST, tcp_port=port) for name, port in ports.items()}
    tls = NodeTls(ssl.create_default_context(cafile=folder / "cert"))
    transport = DirectTransport(bytes.fromhex(nodes.SECRET), host_id="another machine", tls=tls)
    return AsyncStore(transport, replace(nodes.topology_in(folder, config), addresses=addresses), nodes.FixedTopology())


class _Server(DirectServer):
    """Listens on a port too, and writes that next to its Unix socket."""

    async def start(self) -> Address:
        socket = Path(self.unix_path)
        self.tcp_host, self._tls = _HOST, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(socket.with_name("cert"), socket.with_name("key"))
        self.tls_buffer = memoryview(bytearray(256 << 10))
        address = await super().start()
        socket.with_suffix(".port").write_text(str(self.tcp_port))
        return address


if __name__ == "__main__":
    name, folder, config = sys.argv[-3:]
    vars(nodes)["DirectServer"] = _Server
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(nodes._serve(name, Path(folder), Config.from_json(config)))
