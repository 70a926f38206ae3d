"""A second real S3 server, Garage, on 127.0.0.1. It is stricter than MinIO about regions and uploads in parts."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .minio_server import BUCKET, REGION, S3Server
from .ports import reserve_port

_START_S = 120.0
_CONFIG = """\
metadata_dir = "{folder}/metadata"
data_dir = "{folder}/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:{rpc_port}"
rpc_public_addr = "127.0.0.1:{rpc_port}"
rpc_secret = "{server.secret}"
[s3_api]
s3_region = "{region}"
api_bind_addr = "127.0.0.1:{server.port}"
"""


class Garage(S3Server):
    """A running server, which takes only keys of this form."""

    key_id = "GK" + "1" * 24
    secret = "2" * 64


@contextmanager
def serve_garage(folder: Path) -> Iterator[Garage]:
    """Run a server with an empty `BUCKET` until the end of the block."""
    program = shutil.which("garage")
    assert program, "garage is not in PATH: it is in the package `garage` of conda-forge"
    server, rpc_port = Garage(reserve_port()), reserve_port()
    config, log_path = folder / "garage.toml", folder / "garage.log"
    config.write_text(_CONFIG.format(folder=folder, rpc_port=rpc_port, server=server, region=REGION))
    command = [program, "--config", str(config)]
    with log_path.open("w") as log:
        process = subprocess.Popen([*command, "server"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    deadline = time.monotonic() + _START_S

    def administer(words: str) -> str:
        while (done := subprocess.run([*command, *words.split()], capture_output=True, text=True)).returncode:
            assert process.poll() is None and time.monotonic() < deadline, done.stderr + log_path.read_text()
            time.sleep(0.05)
        return done.stdout

    try:
        administer(f"layout assign --zone a --capacity 1G {administer('node id --quiet')[:16]}")
        administer("layout apply --version 1")
        administer(f"key import --yes -n tests {server.key_id} {server.secret}")
        administer(f"bucket create {BUCKET}")
        administer(f"bucket allow --read --write {BUCKET} --key tests")
        yield server
    finally:
        process.kill()
        process.wait()
