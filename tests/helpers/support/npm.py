"""The TypeScript packages are built in copies, so that nothing is left in the checkout."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]

_SETTINGS = {f"npm_config_{name}": "false" for name in ("audit", "fund", "update_notifier")}


def copy_package(path: str, root: Path) -> Path:
    """Copy the sources of a folder of the checkout to the same path under `root`."""
    assert not re.search(r'"resolved": "\w+:', (ROOT / path / "package-lock.json").read_text()), "it names a registry"
    shutil.copytree(ROOT / path, root / path, ignore=shutil.ignore_patterns("node_modules", "dist", "build", "*.tgz"))
    return root / path


def shell(lines: str, folder: Path, **variables: str) -> str:
    """Run commands that must succeed, and return their output."""
    with subprocess.Popen(
        ["sh", "-ec", lines],
        cwd=folder,
        env=os.environ | _SETTINGS | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=600)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)  # npm's children too
            print(process.communicate()[0])
            raise
    assert process.returncode == 0, output
    return output
