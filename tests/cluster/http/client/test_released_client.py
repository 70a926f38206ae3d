"""The oldest released light client works with this gateway."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from programs import client_tour
from servers.gateway import serve_gateway
from support.waiting import TIMEOUT_S

pytestmark = pytest.mark.long

RELEASED = Path(__file__).parent / "testdata" / "client_98103f64.tar.xz"
"""`git archive --prefix=released/ 98103f64` of the modules that the tour imports. A checkout may have no history."""


def test_each_call_of_a_released_client(tmp_path: Path) -> None:
    shutil.unpack_archive(RELEASED, tmp_path)
    with serve_gateway(tmp_path) as gateway:
        command = [sys.executable, client_tour.__file__, "released", gateway.url, gateway.token, "released"]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, timeout=TIMEOUT_S, check=True)
