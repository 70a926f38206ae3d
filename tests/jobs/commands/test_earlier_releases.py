"""The data of each release before 0.3, and of the last one that needs it, open after an upgrade with an outage."""

from __future__ import annotations

import contextlib
import json
import subprocess
from pathlib import Path

import pytest
from programs.releases import earlier_release, this_release
from servers.recording_proxy import recording
from timetier import __version__
from timetier.actors.runtime.local_ray import stop_local_ray
from timetier.cluster.infra.folders.folder_identity import FORMATS
from timetier.cluster.version import CLUSTER_VERSION, OLDEST_CLUSTER_VERSION, UPGRADE_WITH_OUTAGE

pytestmark = [pytest.mark.own_ray, pytest.mark.usefixtures("lean_ray")]

RELEASES = [  # commit, version, and keys of the configuration that earlier ones lack
    pytest.param("4277f46e3700", "0.1.0", ""),  # its data pass all migrations
    pytest.param("da30ab8e55e3", "0.1.0", ""),
    pytest.param("98103f644ec6", "0.2.1", "gateway: {port: 0}"),
    pytest.param("4b054fe9", "0.8.0", "gateway: {port: 0}"),
]
CONFIG = """
buckets: 64
cold: {replicas: 1}
sink: {every: null, rest: 0}
default_table: {timestamp_unit: us, cold_after: 30d, window: 30d}
"""
BASE = 1_600_000_000_000_000
OWNERS = "abc"

# Writes the items from one number up to another, and prints all.
WRITE_AND_READ = f"""
import json, sys, timetier
with timetier.connect() as store:
    table = store.table("t")
    for who in {OWNERS!r}:
        for n in range(*map(int, sys.argv[1:])):
            table.put(who, {BASE} + n, f"{{who}}{{n}}".encode())
    print(json.dumps([[item.timestamp, item.value.decode()] for who in {OWNERS!r} for item in table.iterate(who)]))
"""

WRITE_CHUNKS = f"""
import timetier
with timetier.connect() as store:
    files = store.table("files")
    for n in (1, 20):
        timetier.LargeValues(files).put("a", {BASE} + n, bytes([n]) * 1_500_000)
    print(files.count("a"))
"""

# A count converts nothing, as a read of values would.
COUNT_AND_READ = """
import json, timetier
with timetier.connect() as store:
    files = store.table("files")
    print(json.dumps([files.count("a"), [[len(item.value), *set(item.value)] for item in files.iterate("a")]]))
"""


def items(count: int) -> list[list[object]]:
    return [[BASE + n, f"{who}{n}"] for who in OWNERS for n in reversed(range(count))]


@pytest.mark.full
@pytest.mark.parametrize(("commit", "version", "keys"), RELEASES, ids=[str(one.values[0]) for one in RELEASES])
def test_up_opens_the_data_of_an_old_release(
    commit: str, version: str, keys: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    data = tmp_path / "data"
    Path("cluster.yaml").write_text(CONFIG + keys)
    with recording() as proxy, contextlib.ExitStack() as stack:
        stack.callback(stop_local_ray, data, kill=True)
        old, new = earlier_release(commit, tmp_path / "old", data, proxy.url), this_release(data)
        old.run("up", "--config", "cluster.yaml")
        assert old.program(WRITE_AND_READ, "0", "20") == items(20)
        assert old.json("sink", "--before", str(BASE + 10), "--by-event-time")["rows"] == 10 * len(OWNERS)
        if has_chunks := version == "0.2.1":
            assert old.program(WRITE_CHUNKS) == 8
            assert old.json("sink", "--table", "files", "--before", str(BASE + 10), "--by-event-time")["rows"] == 4

        refused = subprocess.run(new.command("status"), env=new.variables, capture_output=True, text=True, check=False)
        assert f"the cluster runs timetier {version}" in refused.stderr and UPGRADE_WITH_OUTAGE in refused.stderr
        assert new.json("down")["ray_stopped"]

        started = new.run("up", "--json")
        assert "There is no way back" in started.stderr
        assert not has_chunks or new.program(COUNT_AND_READ) == [2, [[1_500_000, 20], [1_500_000, 1]]]
        versions = json.loads(started.stdout)["versions"]
        assert list(versions["releases"]) == [__version__]
        assert (versions["cluster_version"], versions["upgrade"]["state"]) == (OLDEST_CLUSTER_VERSION, "unfinished")
        formats = [json.loads(path.read_text())["format"] for path in data.glob("storage-*/IDENTITY")]
        assert formats == [FORMATS.at(OLDEST_CLUSTER_VERSION)] * 3
        assert new.json("upgrade", "--finish")["cluster_version"] == CLUSTER_VERSION
        assert new.program(WRITE_AND_READ, "20", "25") == items(25)
    assert proxy.requests == []


def test_a_clone_without_the_commit_fails_with_the_remedy(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="git fetch --unshallow"):
        earlier_release("0" * 12, tmp_path, tmp_path, "")
