"""A real nginx on loopback in front of gateways: with the block of the manual, or with its defaults."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from support.waiting import until

from servers.ports import reserve_port
from servers.tls_files import TLS_PEM

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "gateway.md"


@contextmanager
def nginx(folder: Path, ports: Sequence[int], *, tls: bool = True, more: str = "") -> Iterator[int]:
    """Run the manual's two blocks, with only addresses and folders replaced. Yields the port.

    The certificate is `folder / "proxy.pem"`; without `tls` it speaks plain HTTP/1.1. `more`: lines for the `server`.
    """
    port = reserve_port()
    section = PAGE.read_text().partition("\n## Behind a proxy\n")[2]
    (block,) = re.findall(r"```nginx\n(.*?)```", section, re.DOTALL)
    (main,) = re.findall(r"```text\n(.*?)```", section, re.DOTALL)
    for pattern, replacement in {
        r"(?: +server [0-9.:]+(.*)\n)+": "".join(rf"server 127.0.0.1:{one}\1" for one in ports),
        r"listen 443(.*)": f"listen 127.0.0.1:{port}" + (r"\1" if tls else ";"),
        "/etc/timetier|/var/log/nginx": str(folder),
    }.items():
        block, found = re.subn(pattern, replacement, block)
        assert found, f"the manual's block has no {pattern}"
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("proxy.pem", "proxy.key"):
        (folder / name).write_text(TLS_PEM)
    with _running(folder, port, block.rstrip().removesuffix("}") + more + "\n}", main):
        yield port


@contextmanager
def default_nginx(folder: Path, gateway_port: int, more: str = "") -> Iterator[int]:
    """Run nginx with no setting but `proxy_pass`, and `more` beside it. Yields the port."""
    port = reserve_port()
    location = f"location / {{ proxy_pass http://127.0.0.1:{gateway_port}; {more} }}"
    folder.mkdir(parents=True, exist_ok=True)
    with _running(folder, port, f"server {{ listen 127.0.0.1:{port}; {location} }}"):
        yield port


@contextmanager
def _running(folder: Path, port: int, block: str, main: str = "events {}") -> Iterator[None]:
    program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
    assert program, "nginx is not in PATH: it is in Debian's package `nginx`"
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path {folder}/{kind};\n" for kind in kinds)
    config, log_path = folder / "nginx.conf", folder / "error.log"
    config.write_text(
        f"daemon off; master_process off; pid {folder}/nginx.pid; error_log stderr;\n{main}\n"
        f"http {{\naccess_log {folder}/access.log;\n{temporary}{block}\n}}\n"
    )
    with log_path.open("w") as log:
        process = subprocess.Popen([program, "-e", "stderr", "-c", config], stdin=subprocess.DEVNULL, stderr=log)

    def listens() -> bool:
        assert process.poll() is None, log_path.read_text()
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    try:
        until(listens, "nginx to listen")
        yield
    finally:
        process.kill()
        process.wait()
