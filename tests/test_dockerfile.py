"""The steps of the Dockerfile in a new environment, which has this one's packages in place of the base image's."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import timetier
from support.waiting import TIMEOUT_S
from timetier.cluster.base.support.compiled_sources import COMPILED

ROOT = Path(__file__).parent.parent


@pytest.mark.full
@pytest.mark.native
def test_its_steps_install_the_compiled_modules_and_its_command_serves(tmp_path: Path) -> None:
    recipe = (ROOT / "Dockerfile").read_text()
    assert f"timetier:{timetier.__version__}" in recipe
    (target,) = re.findall(r"^COPY \S+ \. (\S+)$", recipe, re.MULTILINE)
    recipe = recipe.replace(target, str(tmp_path / "copy"))
    ignored = [line.removeprefix("**/") for line in (ROOT / ".dockerignore").read_text().split()]
    shutil.copytree(ROOT, tmp_path / "copy", ignore=shutil.ignore_patterns(*ignored))

    home = tmp_path / "image"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home], check=True, timeout=TIMEOUT_S)
    (packages,) = home.glob("lib/*/site-packages")
    (packages / "base.pth").write_text(sysconfig.get_path("purelib"))
    (install,) = re.findall(r"^RUN (pip .*)", recipe, re.MULTILINE)
    subprocess.run([home / "bin" / "python", "-m", *install.split()], check=True, timeout=900, cwd=tmp_path)
    assert len(list(packages.glob("timetier/**/*.so"))) == len(COMPILED)
    assert not list(packages.glob("timetier/**/*.[ch]"))

    program, *arguments = json.loads(re.findall(r"^CMD (.*)", recipe, re.MULTILINE)[0])
    command = ["env", f"TIMETIER_DATA={tmp_path}/default", home / "bin" / program, *arguments, "--port=0", "--json"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as dev:
        try:
            assert dev.stdout
            found = json.loads(dev.stdout.readline())
            with timetier.connect(found["url"].replace("0.0.0.0", "127.0.0.1"), token=found["token"]) as store:
                assert store.table("t").append("a", b"x").version == 1
        finally:
            dev.terminate()
    assert dev.returncode == 0
