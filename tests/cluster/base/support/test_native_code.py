"""Compiled modules: those that were built from other sources are not used."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import GetSetDescriptorType

import pytest
from support.waiting import TIMEOUT_S
from timetier.cluster.base.support.compiled_sources import COMPILED, SOURCES, stamp_of
from timetier.cluster.base.support.native_code import IN_USE, VARIABLE, are_usable
from timetier.cluster.nodes.replica.state.timeline import Timeline

ROOT = Path(__file__).parents[4]


def edit(path):
    """Change a file, and keep its time, as `rsync -t` or an unpacked archive can."""
    before = path.stat()
    path.write_text(path.read_text() + "EDITED = True\n")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.fixture
def built(tmp_path):
    """A package with empty sources, and with files that have their stamp in the place of modules."""
    for name in SOURCES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for name in COMPILED:
        (tmp_path / (name + EXTENSION_SUFFIXES[0])).write_text(f"\0{stamp_of(tmp_path)}\0")
    assert are_usable(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", SOURCES[:2])
def test_no_module_is_used_after_an_edit_of_one_source(built, name, caplog):
    edit(built / name)
    assert not are_usable(built)
    assert "install it again" in caplog.text


def test_no_module_is_used_if_one_is_of_another_build_or_missing(built):
    module = built / (COMPILED[-1] + EXTENSION_SUFFIXES[0])
    module.write_text("timetier sources 0123456789abcdef")
    assert not are_usable(built)
    module.unlink()
    assert not are_usable(built)


@pytest.mark.medium
def test_an_edited_file_runs_as_it_is_now(tmp_path):
    package = tmp_path / "edited"
    shutil.copytree(ROOT / "cluster", package / "cluster", ignore=shutil.ignore_patterns("__pycache__", "*.map"))
    edit(package / "cluster/access/requests/columns.py")
    program = "from edited.cluster.access.requests.columns import EDITED"
    variables = {name: value for name, value in os.environ.items() if name != VARIABLE}
    assert (
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=variables, timeout=TIMEOUT_S).returncode == 0
    )


def test_compiled_modules_have_their_types():
    """Cython compiles a module without a word if it does not find its file `.pxd`, and nothing is gained then."""
    assert isinstance(vars(Timeline)["chosen"], GetSetDescriptorType) == IN_USE


def test_each_file_of_types_is_compiled_and_the_package_has_no_c():
    files = [path.relative_to(ROOT) for top in ("cluster", "actors", "jobs") for path in (ROOT / top).rglob("*.*")]
    assert {str(path.with_suffix("")) for path in files if path.suffix == ".pxd"} == set(COMPILED)
    assert [path for path in files if path.suffix in (".c", ".h")] == []
