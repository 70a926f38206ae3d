"""The commands and pages of a real cluster whose cold tier is on a real S3 server, also while that is in trouble."""

from __future__ import annotations

import contextlib
import io
import json
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from servers.faulty_proxy import Fault, Proxy, faulty_proxy
from servers.minio_server import KEY_ID, SECRET, Minio
from support.waiting import until
from timetier import Store, Table, Unavailable, connect
from timetier.actors.control.launch import stop_cluster
from timetier.actors.runtime.local_ray import LocalRay
from timetier.cluster.operations.dashboard.rendering import PAGES
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

NAMESPACE = "test-object-store"
TABLE = "events"
OWNERS = [f"owner-{number}" for number in range(12)]
ITEMS, OLD = 30, 20  # of each owner; those that sink
SINK = ("sink", "--table", TABLE, "--by-event-time", "--before")


def value_of(owner: str, at: int) -> str:
    """Return an item's value, as `load` makes it."""
    return f'{{"text":"{owner} at {at}"}}'


def assert_no_credential(text: str) -> None:
    assert SECRET not in text and KEY_ID not in text


@dataclass
class Shell:
    """Runs commands in this process. Whatever one of them prints is searched for the credentials."""

    address: str
    folder: Path
    url: str
    proxy: Proxy

    def run(self, *arguments: str, status: int = 0) -> tuple[str, str]:
        """Return stdout and stderr."""
        options = ["--address", self.address, "--namespace", NAMESPACE, "--data-dir", str(self.folder / "data")]
        out, told = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(told), contextlib.chdir(self.folder):
            found_status = run_command(commands, [*arguments, *options])
        printed = out.buffer.getvalue().decode(), told.buffer.getvalue().decode()
        assert_no_credential("".join(printed))
        assert found_status == status or status < 0, printed
        return printed

    def json(self, *arguments: str, status: int = 0) -> Any:
        """`status` -1: any."""
        return json.loads(self.run(*arguments, "--json", status=status)[0])

    def alarms(self) -> str:
        """Return the alarms of the object store."""
        alarms = self.json("status", status=-1)["alarms"]
        return "\n".join(one["alarm"] for one in alarms if one["actor"] == f"object store {self.url}")

    def all_reach_the_store(self) -> bool:
        """Return whether all cold nodes say so. One that is too slow to report raises no alarm of the store."""
        cold = [node for node in self.json("status", status=-1)["nodes"] if node["node"].startswith("cold-")]
        return all(node.get("object_store", {}).get("state") == "ok" for node in cold)

    def pages(self) -> dict[str, str]:
        """Return all pages of the dashboard."""
        place, found = self.json("dashboard"), {}
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.addheaders = [("Authorization", f"Bearer {place['token']}")]
        for path in (*(path for path, _ in PAGES), f"timeline?table={TABLE}&owner={OWNERS[0]}"):
            with opener.open(f"{place['address'].rstrip('/')}/{path.removeprefix('./')}", timeout=300) as answer:
                found[path] = answer.read().decode()
            assert_no_credential(found[path])
        return found


@pytest.fixture(scope="module")
def shell(
    ray_session: None, local_ray: LocalRay, minio: Minio, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Shell]:
    """A configuration whose cluster does not run yet. It caches no blocks, so that old items come from the store."""
    with faulty_proxy(minio.port) as proxy:
        made = Shell(local_ray.address, tmp_path_factory.mktemp("objects"), minio.new_url(), proxy)
        config = {
            "buckets": 64,
            "cache": {"block_cache_mb": 0},
            "cold": {"url": made.url, "endpoint": proxy.endpoint, "region": minio.region, "block_cache_mb": 0},
            "default_table": {"timestamp_unit": "us"},
            "gateway": {"count": 0},
        }
        (made.folder / "config.yaml").write_text(json.dumps(config))
        try:
            yield made
        finally:
            stop_cluster(NAMESPACE)


@pytest.fixture(autouse=True)
def _healed(shell: Shell) -> Iterator[None]:
    yield
    shell.proxy.heal()


@pytest.fixture(scope="module")
def store(shell: Shell) -> Iterator[Store]:
    """The cluster, with items that are loaded and have partly sunk."""
    assert shell.json("up", "--config", "config.yaml")["state"] == "serving"
    rows = [json.dumps({"who": who, "at": at, "text": f"{who} at {at}"}) for who in OWNERS for at in range(ITEMS)]
    (shell.folder / "rows.jsonl").write_text("\n".join(rows))
    columns = ("--owner", "who", "--time", "at", "--time-unit", "us")
    assert shell.json("load", "rows.jsonl", "--table", TABLE, *columns)["loaded"] == len(rows)
    assert shell.json(*SINK, str(OLD))["rows"] == len(OWNERS) * OLD
    with connect(namespace=NAMESPACE) as found:
        until(lambda: not any(node.get("chores") for node in found.status()["nodes"].values()), "rows are evicted")
        yield found


def assert_whole(table: Table, owner: str) -> None:
    found = [(item.timestamp, item.value.decode()) for item in table.iterate(owner)]
    assert found == [(at, value_of(owner, at)) for at in reversed(range(ITEMS))]


def files_in(minio: Minio, shell: Shell) -> list[str]:
    return [key for key in minio.objects(shell.url) if key.endswith(".arrow")]


def test_up_names_a_missing_right(shell: Shell) -> None:
    shell.proxy.fail("deny", "DELETE")
    told = shell.run("up", "--config", "config.yaml", status=1)[1]
    assert "s3:DeleteObject" in told and shell.url in told


def test_old_items_are_in_the_store_and_every_command_sees_them(shell: Shell, store: Store, minio: Minio) -> None:
    table = store.table(TABLE)
    (file,) = files_in(minio, shell)
    assert not list(shell.folder.rglob("*.arrow"))
    shell.proxy.reset_counts()
    assert_whole(table, OWNERS[0])
    assert any(kind == "GET" and path.endswith(file) for kind, path in shell.proxy.asked)
    assert shell.json("get", "--table", TABLE, OWNERS[1], "3")["value"] == value_of(OWNERS[1], 3)
    feed = table.feed(OWNERS[:3], limit=3 * ITEMS)
    assert sorted(item.value.decode() for item in feed.items) == sorted(
        value_of(owner, at) for owner in OWNERS[:3] for at in range(ITEMS)
    )
    assert len(table.cold_dataset().to_table()) == len(OWNERS) * OLD
    assert {block["file"] for block in shell.json("files", TABLE)["blocks"]} == {f"{shell.url}/{file}"}
    assert shell.json("explain", TABLE, OWNERS[0], "3")["items"][0]["tier"] == "cold"
    assert shell.url in shell.run("explain", TABLE, OWNERS[0])[0]
    assert shell.json("verify")["ok"]
    assert sum(shell.json("tiers", "--exact", "--table", TABLE)["tables"][0]["cold_items"]) == len(OWNERS) * OLD
    assert "requests" in shell.run("tiers")[0]
    assert shell.url in shell.run("config", "show")[0]
    assert shell.alarms() == ""


def test_a_table_comes_back_from_a_backup(shell: Shell, store: Store) -> None:
    assert shell.json("backup", "backups")["files_copied"] == 1
    assert shell.json("backup", "backups", "--verify")["ok"]
    assert shell.json("restore", "backups", "--table", TABLE, "--as", "copy")["restored"] == len(OWNERS)
    for owner in OWNERS:
        assert_whole(store.table("copy"), owner)


def assert_only_old_items_fail(shell: Shell, table: Table, owner: str, words: str) -> None:
    with pytest.raises(Unavailable, match=f"object store.*{words}") as caught:
        table.get(owner, 3)
    assert_no_credential(f"{caught.value!r} {caught.value.fields}")
    until(shell.alarms, "an alarm")
    table.put(owner, ITEMS, b"new")
    assert [item.timestamp for item in table.timeline(owner, limit=5).items] == list(range(ITEMS, ITEMS - 5, -1))
    table.delete(owner, ITEMS)


@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "words", "owner"), [("hang", "slow", OWNERS[4]), ("throttle", "throttling", OWNERS[5])]
)
def test_trouble_of_the_store_concerns_only_old_items(
    shell: Shell, store: Store, fault: Fault, words: str, owner: str
) -> None:
    shell.proxy.fail(fault)
    assert_only_old_items_fail(shell, store.table(TABLE), owner, words)
    shell.proxy.heal()
    until(shell.all_reach_the_store, "each cold node reaches the store", state=shell.alarms)
    until(lambda: not shell.alarms(), "the alarm clears", state=shell.alarms)
    assert_whole(store.table(TABLE), owner)


@pytest.mark.full
def test_the_sink_waits_for_a_store_that_is_away_and_nothing_shows_a_credential(shell: Shell, store: Store) -> None:
    shell.proxy.fail("away")
    assert_only_old_items_fail(shell, store.table(TABLE), OWNERS[6], "can't be reached")
    assert "can't be reached" in "".join(shell.run(*SINK, str(ITEMS), status=1))
    assert store.table(TABLE).get(OWNERS[7], OLD) is not None, "it is still in the storage tier"
    until(lambda: "object store" in shell.pages()["./"], "the dashboard tells")
    assert shell.url in shell.run("status", "--json", "--figures", status=-1)[0]
    assert shell.url in shell.run("logs")[0]
    for path in (shell.folder / "data").rglob("*"):
        with contextlib.suppress(OSError):  # a folder, a socket, or gone meanwhile
            assert_no_credential(path.read_text("latin-1"))
    shell.proxy.heal()
    until(lambda: not shell.alarms(), "the alarm clears", state=shell.alarms)
    assert shell.json(*SINK, str(ITEMS))["rows"] == len(OWNERS) * (ITEMS - OLD)
    assert "sink" not in [one["actor"] for one in shell.json("status")["alarms"]]
    for owner in OWNERS:
        assert_whole(store.table(TABLE), owner)


@pytest.mark.full
def test_the_objects_of_a_dropped_table_are_removed(shell: Shell, store: Store, minio: Minio) -> None:
    before = set(files_in(minio, shell))
    assert shell.json("tables", "drop", TABLE, "--yes")["timelines"] == len(OWNERS)
    assert shell.json("sink", "--purge")["purged"]
    assert before and before.isdisjoint(files_in(minio, shell))
