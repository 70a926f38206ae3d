"""The command line, as a user runs it."""

from __future__ import annotations

import base64
import contextlib
import io
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from support.page_samples import assert_sample
from support.waiting import until
from timetier.actors.control.launch import stop_cluster
from timetier.actors.runtime.local_ray import LocalRay, find_local_ray, stop_local_ray
from timetier.actors.runtime.processes import process_family
from timetier.cluster.access.catalog import expiry_counts
from timetier.cluster.access.catalog.timeline_listing import find_idle
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.config.model import LOCAL_CONFIG
from timetier.cluster.model.placement import static_map
from timetier.cluster.model.placement.static_map import load_map
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

COMMAND = [sys.executable, "-m", "timetier.jobs.command_line"]
NAMESPACE = "test-commands"
PROCESSES = {"up", "put", "status", "sink"}  # that start a cluster, connect to it, ask it, and run a job


@dataclass
class Shell:
    """Runs commands against one cluster. `options`: put after the command's own arguments.

    `connected`: this process is connected to the cluster's Ray. Then only the first call of a command in `PROCESSES`,
    and those with `data` to read, are processes of their own: each of them takes seconds until it has found Ray.
    """

    options: list[str]
    environment: dict[str, str]
    folder: Path
    connected: bool = False
    seen: set[str] = field(default_factory=set)

    def run(self, *arguments: str, data: bytes = b"", timeout_s: float = 600) -> subprocess.CompletedProcess[bytes]:
        command, *rest = arguments
        line = [command, *self.options, *rest]
        if self.connected and (command in self.seen or command not in PROCESSES) and not data:
            return self._run_here(line)
        self.seen.add(command)
        return subprocess.run(
            [*COMMAND, *line], input=data, capture_output=True, env=self.environment, cwd=self.folder, timeout=timeout_s
        )

    def _run_here(self, line: list[str]) -> subprocess.CompletedProcess[bytes]:
        out, told = io.BytesIO(), io.BytesIO()
        with (
            mock.patch.dict(os.environ, TIMETIER_TABLE=self.environment["TIMETIER_TABLE"]),
            contextlib.redirect_stdout(io.TextIOWrapper(out, "utf-8", write_through=True)),
            contextlib.redirect_stderr(io.TextIOWrapper(told, "utf-8", write_through=True)),
            contextlib.chdir(self.folder),
        ):
            status = run_command(commands, line)
            return subprocess.CompletedProcess(line, status, out.getvalue(), told.getvalue())

    def json(self, *arguments: str, status: int = 0, data: bytes = b"") -> dict[str, Any]:
        command, *rest = arguments
        done = self.run(command, "--json", *rest, data=data)
        assert done.returncode == status, done.stderr.decode()
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    def quick(self, *arguments: str, status: int = 0) -> dict[str, Any]:
        """As `json`, but in this process, which is connected to Ray already."""
        command, *rest = arguments
        out = io.StringIO()
        with contextlib.redirect_stdout(out), contextlib.chdir(self.folder):
            found_status = run_command(commands, [command, "--table", "moments", "--json", *self.options, *rest])
        assert found_status == status, out.getvalue()
        found: dict[str, Any] = json.loads(out.getvalue())
        return found


def environment(**changes: str) -> dict[str, str]:
    kept = {k: v for k, v in os.environ.items() if k not in {"RAY_ADDRESS", "TIMETIER_DATA", "TIMETIER_NAMESPACE"}}
    return {**kept, **changes}


@pytest.fixture(scope="module")
def shell(ray_session: None, local_ray: LocalRay, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    folder = tmp_path_factory.mktemp("commands")
    options = ["--address", local_ray.address, "--namespace", NAMESPACE, "--data-dir", str(folder / "data")]
    made = Shell(options, environment(TIMETIER_TABLE="moments"), folder, connected=True)
    (folder / "local.yaml").write_text(LOCAL_CONFIG.read_text().replace("port: 8271", "port: 0"))
    found = made.json("up", "--config", "local.yaml")
    assert found["state"] == "serving"
    yield made
    stop_cluster(NAMESPACE)


def offline(tmp_path: Path) -> Shell:
    return Shell(["--data-dir", str(tmp_path)], environment(TIMETIER_TABLE="moments"), tmp_path)


def in_this_process(tmp_path: Path) -> Shell:
    """For commands that do not need Ray, or fail before they look for it."""
    return replace(offline(tmp_path), connected=True, seen=set(PROCESSES))


def assert_one_error_line(done: subprocess.CompletedProcess[bytes], status: int, *words: str) -> None:
    text = done.stderr.decode()
    assert done.returncode == status, text
    assert done.stdout == b""
    assert "Traceback" not in text
    told = [line for line in text.splitlines() if line.startswith(("timetier:", "Error:"))]
    assert len(told) == 1, text
    for word in words:
        assert word in told[0]


@pytest.mark.full
def test_an_item_comes_back_as_it_was_put(shell: Shell) -> None:
    version = shell.json("put", "alice", "1700000000000000", "good morning", "--id", "a")["version"]
    found = shell.json("get", "alice", "1700000000000000", "--id", "a")
    assert found["found"]
    assert (found["value"], found["id"], found["version"]) == ("good morning", "a", version)
    done = shell.run("get", "alice", "1700000000000000", "--id", "a")
    assert done.stdout == b"good morning\n"


@pytest.mark.full
def test_bytes_that_are_no_text_come_back_as_base64_or_raw(shell: Shell) -> None:
    value = bytes(range(256))
    shell.json("put", "binary", "7", "--file", "-", data=value)
    assert base64.b64decode(shell.quick("get", "binary", "7")["value_base64"]) == value
    assert shell.run("get", "binary", "7", "--raw").stdout == value
    assert base64.b64decode(shell.run("get", "binary", "7").stdout) == value


def test_a_token_is_printed_once_listed_and_revoked(shell: Shell, ray_folder: Path) -> None:
    def token(*arguments: str) -> subprocess.CompletedProcess[bytes]:
        return replace(shell, options=[]).run("token", *arguments, *shell.options)

    web = "create", "web", "--table", "moments", "--read", "--write"
    (secret,) = token(*web).stdout.splitlines()
    assert secret.startswith(b"tt_") and len(secret) == 46
    assert_one_error_line(token(*web), 1, "there is a token 'web' already")
    options = "--table", "a", "--table", "b", "--prefix", "acme/", "--list", "--delete", "--expires", "2100-01-01"
    made = json.loads(token("create", "acme", *options, "--json").stdout)
    other = made.pop("token").encode()
    rights = {"tables": ["a", "b"], "verbs": ["delete", "list"], "owner": None, "prefix": "acme/"}
    assert made == {"name": "acme", **rights, "expires": 4_102_444_800, "max_ahead_s": None, "max_behind_s": None}
    token("create", "bob", "--table", "*", "--owner", "bob", "--read", "--expires", "2h")
    acme, bob, _ = json.loads(token("list", "--json").stdout)["tokens"]
    assert made.items() <= acme.items() and not acme["expired"]
    assert bob["owner"] == "bob" and bob["expires"] > bob["created"] + 3_600
    text = token("list").stdout
    assert b"prefix acme/" in text and b"2100-01-01 00:00:00 UTC" in text and b"tt_" not in text

    for path in [*shell.folder.rglob("*"), *ray_folder.rglob("*")]:
        with contextlib.suppress(FileNotFoundError):
            content = path.read_bytes() if path.is_file() else b""
            assert secret not in content and other not in content, path
    for name in ("web", "acme", "bob"):
        assert token("revoke", name).returncode == 0
    assert_one_error_line(token("revoke", "web"), 1, "there is no token 'web'")
    assert token("list").stdout == b"there is no token yet\n"

    for given, bounds, listed in (
        ("--prefix acme/", (86_400, None), "1 day any"),
        ("--owner room", (86_400, None), "1 day any"),
        ("--owner room --max-ahead any", (None, None), "any any"),
        ("--max-ahead 5m --max-behind 1h", (300, 3_600), "5 minutes 1 hour"),
    ):
        made = json.loads(token(*web, *given.split(), "--json").stdout)
        assert (made["max_ahead_s"], made["max_behind_s"]) == bounds
        assert " ".join(token("list").stdout.decode().split()).endswith(listed)
        token("revoke", "web")


def test_a_token_is_rotated(shell: Shell) -> None:
    def token(*arguments: str) -> subprocess.CompletedProcess[bytes]:
        return replace(shell, options=[]).run("token", *arguments, *shell.options)

    assert_one_error_line(token("rotate", "web"), 1, "there is no token 'web'")
    for grace in ("", "30", "-1s", "9" * 400 + "y"):
        assert_one_error_line(token("rotate", "web", "--grace", grace), 2, "--grace=")
    made = json.loads(token("create", "web", "--table", "moments", "--read", "--json").stdout)
    rotated = token("rotate", "web")
    (secret,) = rotated.stdout.decode().splitlines()
    assert secret.startswith("tt_") and secret != made.pop("token") and b"refuse the old one from 2" in rotated.stderr
    (listed,) = json.loads(token("list", "--json").stdout)["tokens"]
    assert made.items() <= listed.items() and listed["old_secrets_expire"] > listed["created"] + 3_600
    assert b"never (old secret: 2" in token("list").stdout
    again = json.loads(token("rotate", "web", "--grace=0s", "--expires=2100-01-01", "--without-ray", "--json").stdout)
    assert again.pop("token") != secret
    assert again == made | {"expires": 4_102_444_800, "old_secrets_expire": None}
    token("revoke", "web")


def test_a_parent_token_and_its_subjects_are_revoked_without_ray(shell: Shell, tmp_path: Path) -> None:
    def token(*arguments: str, options: list[str] = shell.options) -> subprocess.CompletedProcess[bytes]:
        return replace(shell, options=[]).run("token", *arguments, *options)

    made = json.loads(token("create", "app", "--table", "moments", "--append", "--issue", "--json").stdout)
    (listed,) = json.loads(token("list", "--json", "--without-ray").stdout)["tokens"]
    assert listed["verbs"] == ["append", "issue"] and "signing_key" not in made | listed
    told = json.loads(token("revoke", "app", "--subject", "ann", "--json", "--without-ray").stdout)
    assert told == {"parent": "app", "revoked_subject": "ann"}
    assert_one_error_line(token("revoke", "app", "--subject", ""), 1, "0 characters")

    (tmp_path / "storage-0-0").mkdir()
    for name in ("topology.json", "LOCK"):
        shutil.copy(shell.folder / "data" / "storage-0-0" / name, tmp_path / "storage-0-0")
    for other in (["--data-dir", str(tmp_path)], ["--namespace", "another"]):
        refused = token("revoke", "app", "--without-ray", options=shell.options + other)
        assert_one_error_line(refused, 1, "a running storage node")
    assert token("revoke", "app", "--without-ray").returncode == 0
    assert token("list").stdout == b"there is no token yet\n"


@pytest.mark.parametrize(
    ("options", "word"),
    [
        ((), "--read"),
        (("--issue",), "--read"),
        (("--read", "--owner", ""), "empty"),
        (("--read", "--prefix", ""), "empty"),
        (("--read", "--owner", "a", "--prefix", "a"), "not both"),
        (("--read", "--max-behind", "1d"), "need --write"),
        *((("--write", "--max-ahead", bound), "--max-ahead=") for bound in ("", "0s", "30", "9" * 400 + "y")),
        *((("--read", "--expires", when), "--expires") for when in ("", "0s", "30", "2001-01-01", "9" * 400 + "y")),
    ],
)
def test_a_doubtful_token_is_not_created(tmp_path: Path, options: tuple[str, ...], word: str) -> None:
    shell = replace(in_this_process(tmp_path), options=[])
    line = "token", "create", "web", "--table", "t", "--data-dir", str(tmp_path)
    assert_one_error_line(shell.run(*line, *options), 2, word)


def test_a_missing_item_is_no_success(shell: Shell) -> None:
    assert shell.quick("get", "nobody", "1", status=1) == {"found": False}
    assert_one_error_line(shell.run("get", "nobody", "1"), 1, "no such item")


def test_a_timeline_is_paged_newest_first_and_deleted(shell: Shell) -> None:
    for at in range(1, 6):
        shell.quick("put", "bob", str(at), f"v{at}\twith\ttabs")
    page = shell.quick("timeline", "bob", "--limit", "2")
    assert [item["timestamp"] for item in page["items"]] == [5, 4]
    rest = shell.quick("timeline", "bob", "--before", page["next"])
    assert [item["timestamp"] for item in rest["items"]] == [3, 2, 1]
    assert rest["next"] is None
    lines = shell.run("timeline", "bob", "--all").stdout.decode().splitlines()
    assert [line.split("\t")[0] for line in lines] == ["5", "4", "3", "2", "1"]
    assert all(len(line.split("\t")) == 3 for line in lines)

    shell.quick("delete", "bob", "3")
    assert [item["timestamp"] for item in shell.quick("timeline", "bob")["items"]] == [5, 4, 2, 1]
    shell.quick("delete", "bob", "--after", "1", "--before", "4")
    assert [item["timestamp"] for item in shell.quick("timeline", "bob")["items"]] == [5, 4, 1]
    shell.quick("delete", "bob", "--keep-last", "2")
    assert [item["timestamp"] for item in shell.quick("timeline", "bob")["items"]] == [5, 4]
    for wrong in (["3", "--all"], ["--all", "--before", "5"], ["--before", "5", "--id", "x"], []):
        assert_one_error_line(shell.run("delete", "bob", *wrong), 2, "--keep-last")
    shell.quick("delete", "bob", "--all")
    assert shell.quick("timeline", "bob")["items"] == []


def test_deleting_from_a_misspelt_timeline_succeeds_with_a_warning(shell: Shell) -> None:
    shell.quick("put", "dorothy", "1", "x")
    for owner, *what in (["doroty", "--all"], ["dorthy", "1"]):
        misspelt = shell.run("delete", owner, *what)
        assert misspelt.returncode == 0
        assert f"nothing was deleted: owner '{owner}'" in misspelt.stderr.decode()
    assert b"deleted 1 item" in shell.run("delete", "dorothy", "--all").stderr


def test_a_conditional_write_that_conflicts_fails_with_the_present_version(shell: Shell) -> None:
    version = shell.quick("put", "carol", "1", "first", "--if-version", "0")["version"]
    assert_one_error_line(shell.run("put", "carol", "2", "x", "--if-version", "0"), 1, "VersionConflict", str(version))


def test_a_file_is_loaded_and_loading_it_again_changes_nothing(shell: Shell) -> None:
    rows = [{"who": f"u{n % 3}", "at": n, "text": f"t{n}"} for n in range(1, 101)] + [
        {"who": None, "at": 5, "text": "x"}
    ]
    (shell.folder / "rows.jsonl").write_text("\n".join(json.dumps(row) for row in rows))
    arguments = ["load", "rows.jsonl", "--owner", "who", "--time", "at", "--rejects", "bad.jsonl"]
    first = shell.json(*arguments)
    assert (first["rows"], first["loaded"], first["rejected"], first["timelines"]) == (101, 100, 1, 3)
    assert len((shell.folder / "bad.jsonl").read_text().splitlines()) == 1
    again = shell.quick(*arguments)
    assert (again["loaded"], again["unchanged"]) == (0, 100)
    item = shell.quick("get", "u1", "100")
    assert json.loads(item["value"]) == {"text": "t100"}


def test_a_file_of_which_nothing_can_be_loaded_is_no_success(shell: Shell) -> None:
    (shell.folder / "noise.jsonl").write_bytes(b"noise\n{\n")
    report = shell.quick("load", "noise.jsonl", "--owner", "who", "--time", "at", status=1)
    assert (report["rows"], report["rejected"]) == (2, 2)


@pytest.mark.full
def test_status_shows_every_actor(shell: Shell) -> None:
    found = shell.json("status")
    assert found["state"] == "serving"
    assert found["router"]["registered"] == len(found["nodes"]) == 7
    assert any(node["figures"] for node in found["nodes"])
    text = shell.run("status").stdout.decode()
    assert all(node["node"] in text for node in found["nodes"])


def test_clocks_are_shown_and_confirmed_and_a_sound_horizon_is_left_alone(shell: Shell) -> None:
    readings = shell.json("clocks", "--confirm")["nodes"]
    assert {node: one["jump_us"] for node, one in readings.items()} == {f"storage-0-{n}": 0 for n in range(3)}
    assert shell.run("clocks").stdout.startswith(b"storage-0-0  20")
    assert shell.json("clocks", "--reset-horizon", "moments") == {"table": "moments", "buckets": 0, "horizon": None}
    assert b"did you mean 'moments'" in shell.run("clocks", "--reset-horizon", "momentz").stderr


@pytest.mark.full
def test_the_sink_is_run_and_followed_and_everything_stays_readable(shell: Shell) -> None:
    for at in range(1, 4):
        shell.quick("put", "--table", "commits", "old", str(at), f"v{at}")
    done = shell.json("sink", "--table", "commits", "--before", "3", "--by-event-time")
    assert (done["kind"], done["state"], done["rows"], done["blocks"]) == ("job", "succeeded", 2, 1)
    items = shell.quick("timeline", "--table", "commits", "old")["items"]
    assert [(item["timestamp"], item["value"]) for item in items] == [(3, "v3"), (2, "v2"), (1, "v1")]
    assert shell.json("status")["router"]["runs"][-1]["run"] == done["id"]
    assert_one_error_line(
        shell.run("sink", "--before", str(1_700_000_000 * 10**9), "--json"), 1, "commits", "in nanoseconds"
    )
    done = shell.json("sink", "--table", "commits", "--before", "1970-01-02 00:00Z", "--by-event-time")
    assert (done["state"], done["rows"]) == ("succeeded", 1)
    assert shell.json("sink", "--purge", "--table", "commits")["purged"]
    assert_one_error_line(shell.run("sink", "--namespace", "nowhere"), 1, "nowhere", "timetier up")


@pytest.mark.full  # it needs the files of the sink above
def test_a_round_of_scrubbing_is_started_and_followed_and_restores_what_is_damaged(shell: Shell) -> None:
    assert shell.json("scrub")["nodes"]["cold-0-1"]["scrub"]["state"] == "waiting"
    files = list((shell.folder / "data" / "cold-0-1").glob("disk-*/*.arrow"))
    path = min(files, key=lambda file: file.stat().st_mtime)
    good = path.read_bytes()
    path.write_bytes(good[:1_000] + bytes([good[1_000] ^ 1]) + good[1_001:])
    (node,) = shell.json("scrub", "--now", "--node", "cold-0-1", "--mb-per-s", "100")["nodes"].values()
    assert (node["scrub"]["last"]["found"], node["scrub"]["last"]["files"]) == (1, len(files))
    assert path.read_bytes() == good
    line = next(line for line in told_here(shell, "status").splitlines() if line.startswith("cold-0-1  waiting"))
    assert line.split()[2] == str(len(files))
    assert_one_error_line(shell.run("scrub", "--now", "--node", "cache-0-0"), 1, "cold-0-0, cold-0-1, cold-0-2")


def told_here(shell: Shell, *arguments: str) -> str:
    """What a command prints, in this process, which is connected to Ray already."""
    command, *rest = arguments
    out = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.chdir(shell.folder):
        status = run_command(commands, [command, *shell.options, *rest])
    assert status == 0, out.getvalue()
    return out.getvalue()


@pytest.mark.full
def test_explain_and_tiers_say_what_is_where(shell: Shell) -> None:
    for at in range(1, 4):
        shell.quick("put", "looked-at", str(at), f"v{at}")
    shell.quick("get", "looked-at", "2")
    found = shell.json("explain", "moments", "looked-at", "2", "--id", "")
    (item,) = found["items"]
    assert (found["version"], found["proven"]) == (3, True)
    assert (item["tier"], item["state"], item["version"]) == ("storage", "live", 2)
    assert found["next_sink"]["schedule"] == "every 1d"
    text = told_here(shell, "explain", "moments", "looked-at")
    assert all(f"storage-0-{replica}" in text for replica in range(3))
    assert_one_error_line(shell.run("explain", "moments", "nobody"), 1, "nobody", "nothing was ever written")

    table = json.loads(told_here(shell, "tiers", "--table", "moments", "--exact", "--json"))["tables"][0]
    assert sum(table["storage_items"]) >= 3
    assert sum(table["reads_day"]) >= 1
    assert (table["data_up_to_age"][-1], table["reads_up_to_age"][-1]) == (1.0, 1.0)
    assert "share of the data" in told_here(shell, "tiers")
    assert "timetier explain" in told_here(shell, "status")


def change_a_row(folder: Path) -> None:
    """Another value in one row of a storage node that does not run."""
    engine = RocksEngine(folder / "engine", create=False, cache_mb=8, write_buffer_mb=4)
    name, row = next((name, row) for name, row in engine.scan(b"R", b"S") if b"moments" in name and b"verified" in name)
    engine.put(name, row[:-1] + bytes((row[-1] ^ 1,)))
    engine.close()


@pytest.mark.full
def test_tables_and_owners_are_listed_and_policies_change_while_the_cluster_runs(shell: Shell) -> None:
    for owner in ("list-a", "list-b", "other"):
        shell.quick("put", "--table", "listed", owner, "1000000", "x")  # long ago
    found = shell.json("owners", "listed", "--prefix", "list-", "--all")
    assert found["next"] is None
    assert sorted(found["owners"], key=lambda one: one["owner"]) == [
        {"owner": owner, "newest": 1_000_000, "items": 1, "exact": True} for owner in ("list-a", "list-b")
    ]
    assert {"restart", "list-a\t1", "other\t1"} <= set(shell.run("changes", "listed").stdout.decode().splitlines())
    page = shell.json("owners", "listed", "--limit", "2")
    assert len(page["owners"]) + len(shell.json("owners", "listed", "--after", page["next"])["owners"]) == 3
    assert {line.split("\t", 1)[1] for line in shell.run("owners", "listed").stdout.decode().splitlines()} == {
        "1000000\t1"
    }

    def set_policy(*arguments: str) -> subprocess.CompletedProcess[bytes]:
        return shell._run_here(["tables", "set", *shell.options, "listed", *arguments])

    def facts() -> dict[str, Any]:
        found: dict[str, Any] = next(one for one in shell.json("tables")["tables"] if one["name"] == "listed")
        return found

    before = facts()
    assert (before["owners"], before["items"], before["exact"], before["policy_from"]) == (3, 3, True, "default_table")
    refused = set_policy("--retention", "90d", "--json")
    assert refused.returncode == 2
    assert b"items would expire: --json requires --yes" in refused.stderr
    assert facts() == before
    done = set_policy("--retention", "90d", "--yes")
    assert done.stdout.decode() == "table listed: retention = 90 days (was never)\n", done.stderr
    assert (facts()["policy"]["retention"], facts()["policy_from"]) == (90 * 86_400, "set")
    assert_one_error_line(set_policy("--retention", "1d", "--cold-after", "2d"), 1, "not longer than cold_after")
    assert_one_error_line(set_policy("--timestamp-unit", "ns"), 1, "can't change")
    assert set_policy("--as-configured").returncode == 0
    assert facts() == before
    assert "listed" in shell.run("tables").stdout.decode()

    shell.quick("put", "--table", "listed", "other", "1000001", "x")
    asked = set_policy("--keep-last", "1", "--json")
    assert asked.returncode == 2
    assert b"about 1 owners have more than 1 items" in asked.stderr
    assert set_policy("--keep-last", "1", "--yes").returncode == 0
    assert facts()["policy"]["keep_last"] == 1
    assert_one_error_line(set_policy("--keep-last", "few"), 2, "a number of items")

    assert set_policy("--idle-after", "180d").stdout.decode() == "table listed: idle_after = 180 days (was never)\n"
    assert facts()["policy"]["idle_after"] == 180 * 86_400
    with mock.patch.object(expiry_counts, "find_idle", partial(_find_idle_later, 200 * 86_400_000_000)):
        asked = set_policy("--idle-after", "90d", "--json")
    assert (asked.returncode, b"about 3 timelines were not written for 90 days" in asked.stderr) == (2, True)
    assert set_policy("--idle-after", "never").returncode == 0
    assert facts()["policy"]["idle_after"] is None

    done = set_policy("--max-ahead", "5m", "--max-behind", "7d")
    assert done.stdout == b"table listed: max_ahead = 5 minutes (was any), max_behind = 7 days (was any)\n"
    assert facts()["policy"].items() >= {("max_ahead", 300), ("max_behind", 7 * 86_400)}
    put = partial(shell.run, "put", "--table", "listed", "other", "1000001", "x")
    until(lambda: b"max_behind allows none before" in put().stderr, "the storage nodes know the bounds")
    assert set_policy("--max-ahead", "any", "--max-behind", "any").returncode == 0
    until(lambda: put().returncode == 0, "the bounds are lifted")


def _find_idle_later(later_us: int, view: View, table: bytes, cursor: bytes, idle_us: int, now_us: int) -> Any:
    return find_idle(view, table, cursor, idle_us - later_us, now_us)


def test_a_table_is_dropped_only_after_a_confirmation(shell: Shell) -> None:
    def drop(*arguments: str, typed: str | None = None) -> subprocess.CompletedProcess[bytes]:
        keys = io.StringIO(typed or "")
        with mock.patch.object(keys, "isatty", lambda: typed is not None), mock.patch("sys.stdin", keys):
            return shell._run_here(["tables", "drop", *shell.options, *arguments])

    def names() -> list[str]:
        return [one["name"] for one in json.loads(told_here(shell, "tables", "--json"))["tables"]]

    for owner in ("a", "b"):
        shell.quick("put", "--table", "dropped", owner, "1000000", "x")
    assert shell._run_here(["tables", "set", *shell.options, "dropped", "--cold-after", "1d"]).returncode == 0
    assert_one_error_line(drop("dropped"), 2, "without a terminal", "--yes")
    assert_one_error_line(drop("dropped", "--json", typed="y\n"), 2, "--json requires --yes")
    assert_one_error_line(drop("droped", "--yes"), 1, "there is no table 'droped'", "did you mean 'dropped'")
    assert_one_error_line(drop("_timetier", typed="y\n"), 1, "don't start with _")
    declined = drop("dropped", typed="n\n")
    assert (declined.returncode, b"has 2 items of 2 owners" in declined.stderr) == (130, True)
    assert "dropped" in names()
    assert drop("dropped", typed="y\n").stdout == b"table dropped is dropped: 2 timelines were deleted\n"
    assert "dropped" not in names()
    again = json.loads(drop("dropped", "--yes", "--json").stdout)
    assert again == {"table": "dropped", "timelines": 0, "expired_before": None, "has_policy": False}


@pytest.mark.full
def test_a_replica_that_was_changed_is_named_by_verify_and_repaired_by_repair(shell: Shell) -> None:
    for at in range(3):
        shell.quick("put", "verified", str(at), f"v{at}")
    equal = shell.quick("verify")
    assert (equal["ok"], equal["differing"], equal["buckets_compared"]) == (True, 0, equal["buckets"])
    assert equal["timelines"] == equal["equal"] > 0

    stop_cluster(NAMESPACE)
    change_a_row(shell.folder / "data" / "storage-0-1")
    assert shell.json("up")["state"] == "serving"

    found = shell.quick("verify", "--items=5", status=1)
    (difference,) = found["differences"]
    (item,) = difference["items"]
    rows = [replica["row"] for replica in item["replicas"]]
    assert rows[0] == rows[2] != rows[1] and rows[0]["excerpt"] == f"v{item['timestamp']}"
    assert (difference["table"], difference["owner"], difference["outliers"]) == ("moments", "verified", [1])
    assert {replica["version"] for replica in difference["replicas"]} == {3}
    digests = [replica["digest"] for replica in difference["replicas"]]
    assert digests[0] == digests[2] != digests[1]

    told = shell.run("repair", "--dry-run")
    assert told.returncode == 1, told.stderr.decode()
    assert "replica 1 differs from 0 and 2: to be repaired from replica 0" in told.stdout.decode()
    assert shell.quick("repair")["mended"] == 1
    done = shell.run("verify")
    assert (done.returncode, done.stdout.decode().splitlines()[-1]) == (0, "all replicas are equal")


def test_a_table_that_is_not_configured_can_not_be_verified(shell: Shell) -> None:
    assert_one_error_line(shell.run("verify", "--table", "_none"), 1, "_none", "table")


@pytest.mark.full
def test_a_cache_node_is_added_and_removed_by_one_command_each(shell: Shell) -> None:
    done = shell.run("scale", "--cache-nodes", "2")
    assert done.returncode == 0
    assert_sample("added: cache", done.stdout.decode())
    assert b"added: cache-0-1" in done.stdout
    found = shell.json("scale", "--cache-nodes", "1")
    assert (found["state"], found["cache_nodes"], found["removed"]) == ("serving", 1, ["cache-0-1"])
    assert_one_error_line(shell.run("scale", "--cache-nodes", "0"), 2, "--cache-nodes", "1<=x<=64")


def test_the_state_of_storage_groups_is_shown_without_any_change(shell: Shell) -> None:
    cold = {"state": "none", "cold_groups": 1}
    assert shell.json("scale", "status") == {"state": "none", "storage_groups": 1, "cold": cold}
    assert shell.run("scale", "status").stdout == b"1 storage group; nothing moves\n1 cold group; nothing moves\n"
    assert_one_error_line(shell.run("scale", "roll-back"), 1, "no number of groups is changing")
    assert_one_error_line(shell.run("scale", "--rate", "0"), 1, "no number of groups is changing")


@pytest.mark.parametrize(
    "options",
    [
        [],
        ["--cache-nodes", "2", "--storage-groups", "2"],
        ["--gateways", "0", "--storage-groups", "2"],
        ["--cache-nodes", "2", "--rate", "5"],
    ],
)
def test_scale_does_one_thing_at_a_time(tmp_path: Path, options: list[str]) -> None:
    shell = in_this_process(tmp_path)
    assert_one_error_line(shell.run("scale", *options), 2, "pass one of", "--cache-nodes", "--storage-groups")


def test_starting_it_again_is_a_success(shell: Shell) -> None:
    (gateway,) = shell.json("status")["gateways"]
    done = shell.run("up")
    assert done.returncode == 0
    assert f"gateway:    {gateway['url']}\n" in done.stdout.decode()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["put", "alice", "1"], ["VALUE"]),
        (["put", "alice", "soon", "x"], ["soon"]),
        (["delete", "alice"], ["TIMESTAMP"]),
        (["sink", "--before", "soon"], ["soon"]),
        (["load", "missing.csv", "--owner", "a", "--time", "b"], ["missing.csv"]),
        (["put", "alice", "1", os.fsdecode(b"\xff")], ["UTF-8", "--file"]),
    ],
)
def test_a_wrong_call_is_told_in_one_line(tmp_path: Path, arguments: list[str], words: list[str]) -> None:
    assert_one_error_line(in_this_process(tmp_path).run(*arguments), 2, *words)


@pytest.mark.medium
def test_without_a_cluster_commands_say_how_to_start_one(tmp_path: Path) -> None:
    shell = offline(tmp_path)
    assert_one_error_line(shell.run("get", "alice", "1"), 1, "timetier up", str(tmp_path))
    assert shell.json("status", status=1)["state"] == "down"
    assert shell.json("down") == {"stopped": [], "ray_stopped": False}


@pytest.mark.parametrize("address", ["127.0.0.1:1", "ray://127.0.0.1:1", "nonsense"])
@pytest.mark.medium
def test_an_address_where_no_ray_listens_is_told_at_once(tmp_path: Path, address: str) -> None:
    shell = Shell(["--data-dir", str(tmp_path)], environment(RAY_ADDRESS=address), tmp_path)
    assert_one_error_line(shell.run("status", timeout_s=20), 1, "can't connect to Ray", address)


@pytest.mark.parametrize("command", ["up", "demo"])
@pytest.mark.medium
def test_a_folder_that_can_not_be_written_is_told_in_one_line(tmp_path: Path, command: str) -> None:
    done = subprocess.run(
        [*COMMAND, command, "--data-dir", "/proc/timetier"], capture_output=True, env=environment(), timeout=600
    )
    assert_one_error_line(done, 1, "/proc/timetier", "No such file")


@pytest.mark.medium
def test_a_wrong_configuration_names_file_field_and_remedy(tmp_path: Path) -> None:
    (tmp_path / "bad.yaml").write_text("buckets: 1000\n")
    done = offline(tmp_path).run("up", "--config", "bad.yaml")
    assert_one_error_line(done, 1, "bad.yaml", "buckets", "1024")
    assert find_local_ray(tmp_path) is None


def test_a_map_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A small one here: `test_static_map.py` measures the shipped one, which takes seconds."""
    small = load_map(1_024)
    monkeypatch.setattr(static_map, "load_map", lambda buckets: small)
    assert replace(in_this_process(tmp_path), options=[]).json("map") == small.measure()


@pytest.mark.full
def test_a_local_cluster_outlives_its_commands_and_has_the_data_of_before(shell: Shell) -> None:
    """The data are those of the cluster of the other tests, which ends for it: it ran in another Ray."""
    shell.quick("put", "alice", "1", "kept")
    stop_cluster(NAMESPACE)
    data_dir = shell.folder / "data"
    options = ["--namespace", NAMESPACE, "--data-dir", str(data_dir)]
    local = Shell(options, environment(TIMETIER_TABLE="moments"), shell.folder)
    try:
        assert local.json("up")["state"] == "serving"
        head = find_local_ray(data_dir)
        assert head is not None
        assert (data_dir / "ray" / "token").stat().st_mode & 0o777 == 0o600
        assert local.json("get", "alice", "1")["value"] == "kept"
        ended = local.json("down")
        assert ended["ray_stopped"]
        assert len(ended["stopped"]) == 10
        assert find_local_ray(data_dir) is None
        host, _, port = head.address.rpartition(":")
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port)), timeout=5).close()
    finally:
        stop_local_ray(data_dir)


def test_an_interrupted_command_ends_with_130(tmp_path: Path) -> None:
    reading = [*COMMAND, "put", "alice", "1", "--file", "-", "--data-dir", str(tmp_path), "--table", "t"]
    with subprocess.Popen(
        reading, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()
    ) as process:
        assert process.stdin is not None
        _until_reads(process.pid)
        process.send_signal(signal.SIGINT)
        _, told = process.communicate(timeout=600)
    assert process.returncode == 130, told
    assert b"Traceback" not in told


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.full
def test_an_interrupted_demonstration_leaves_nothing_behind(number: signal.Signals) -> None:
    # A socket's path is short, so pytest's folder can't be the one for temporary files.
    with tempfile.TemporaryDirectory(prefix="tt", dir="/tmp") as scratch:
        with subprocess.Popen([*COMMAND, "demo"], stderr=subprocess.PIPE, env=environment(TMPDIR=scratch)) as process:
            (record,) = until(lambda: list(Path(scratch).glob("timetier-*/ray/head.json")), "Ray to be started")
            head = json.loads(record.read_bytes())
            process.send_signal(number)
            _, told = process.communicate(timeout=600)
        assert process.returncode == 128 + number, told
        assert b"Traceback" not in told
        assert list(Path(scratch).iterdir()) == []
        assert process_family(head["pid"], head["started"], f"TMPDIR={head['temp_dir']}/t") == {}


def _until_reads(pid: int) -> None:
    """Wait until the process sleeps in a read of its standard input."""

    def reads() -> bool:
        call = Path(f"/proc/{pid}/syscall").read_text().split()
        return call[0] == "0" and int(call[1], 16) == 0

    until(reads, "the command to read its input")
