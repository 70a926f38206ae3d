"""The manual's recipe for a certificate authority passes the strict checks that Python makes from 3.13 on."""

from __future__ import annotations

import contextlib
import re
import ssl
import subprocess
from pathlib import Path

MANUAL = Path(__file__).parents[5] / "docs/reference/security.md"


def test_its_certificate_is_trusted(tmp_path: Path) -> None:
    (recipe,) = re.findall(r"```sh\n(umask 077\nopenssl.*?)```", MANUAL.read_text(), re.DOTALL)
    subprocess.run(["sh", "-ec", recipe], cwd=tmp_path, check=True, capture_output=True)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "node.pem", tmp_path / "node.key")
    client = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname="timetier.internal"), server.wrap_bio(up, down, server_side=True)
    for end in ends * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert ends[0].getpeercert()
