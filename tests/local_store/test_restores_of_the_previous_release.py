"""Stores that release 0.9 has restored, and the folders that it has written, under this release."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from programs.releases import PREVIOUS_COMMIT, unpack
from support.commands_in_this_process import SMALL, opened, run, terminal, values  # noqa: F401  (a fixture)
from timetier.cluster.operations.backup.archive.format import MANIFEST, decode_manifest, encode_manifest

pytestmark = pytest.mark.full

OWNERS = ("ann", "bob", "cy", "dee", "eve")

HISTORY = f"""
import timetier
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

def run(line, store):
    assert run_command(commands, [*line.split(), "--data-dir", str(store.folder)]) == 0

def opened(folder):
    return timetier.local(folder, config={SMALL})

with opened("original") as original:
    original.table("chats").append_many([(owner, b"old") for owner in ("ann", "bob", "cy", "dee")])
    run("backup b --name first", original)
    with opened("marked") as marked:
        run("restore b", marked)
        run("backup b --name of-marked", marked)
        marked.erase_owner("dee")
    original.table("chats").append("eve", b"old")
    for owner in ("ann", "eve"):
        original.erase_owner(owner)
with opened("successor") as successor:
    run("restore b --name first", successor)
    successor.table("chats").append("eve", b"new account")
    run("backup b --name second", successor)
    successor.erase_owner("bob")
with opened("silent") as silent:
    run("restore b --name first", silent)
    silent.erase_owner("cy")
"""


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    folder, release = tmp_path_factory.mktemp("history") / "now", tmp_path_factory.mktemp("release")
    folder.mkdir()
    unpack(PREVIOUS_COMMIT, release / "timetier", "local_store")
    variables = os.environ | {"PYTHONPATH": str(release), "RAY_ADDRESS": ""}
    subprocess.run([sys.executable, "-P", "-c", HISTORY], cwd=folder, env=variables, check=True, timeout=600)
    shutil.copytree(folder / "b", folder.parent / "b")
    return folder


def restored(line, options="--drill"):
    with opened("restored") as store:
        said = run(f"restore {line} {options}", "restored")
        owners = [owner for owner in OWNERS if values(store, owner)]
    shutil.rmtree("restored")
    return owners, said


def test_its_folder_restores_with_the_erasures_that_it_would_obey(history):
    shutil.copytree(history.parent / "b", "b")
    owners, said = restored("b --name first")
    assert owners == ["cy", "dee"] and "counts as a drill" in said and "'cy'" in said
    assert restored("b --name second")[0] == ["cy", "dee", "eve"], "that restore has left no trace of eve"

    with opened("new") as new:  # an erasure without an id is applied again, and stays the same
        run("restore b --name first --replace", "new")
        new.table("chats").append_many([("ann", b"new account"), ("eve", b"new account")])
        new.erase_owner("bob", tables=["chats"])
        run("backup b --name third", "new")
    assert restored("b --name third")[0] == ["ann", "cy", "dee", "eve"]

    path = Path("b/of-marked", MANIFEST)
    manifest = decode_manifest(path.read_bytes(), path.name)
    path.write_bytes(
        encode_manifest(msgspec.structs.replace(manifest, began_us=manifest.began_us + 8 * 86_400 * 10**6))
    )
    assert restored("b --name first")[0] == ["cy"], "for that release a mark lasts a week"


def test_a_store_that_it_has_restored_is_a_replacement_if_it_has_a_backup_and_no_mark(history, monkeypatch):
    monkeypatch.chdir(history)
    for folder in ("marked", "silent"):
        assert "--take-over" in run("backup b", folder, status=1)
    with opened("successor"):
        run("backup b --name third", "successor")
    with opened("original") as original:
        original.erase_owner("dee")
        assert "has replaced this one" in run("backup b", "original", status=1)
    with opened("successor"):
        run("backup b --name fourth --keep 2", "successor")
    assert sorted(path.parent.name for path in Path("b").glob(f"*/{MANIFEST}")) == ["fourth", "of-marked", "third"]
    with opened("silent") as silent:
        assert "have erased: 'dee'" in run("backup b --take-over --yes --name last", "silent")
        assert not any(values(silent, owner) for owner in OWNERS)
    assert restored("b --name last")[0] == []
