"""No command acts on a store if its settings name two, and none makes data expire unasked."""

from __future__ import annotations

import contextlib
import io
import json
import shutil

import pytest
import timetier
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.actor_calls import running_actors
from timetier.cluster.model.config.model import load_config
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

NAMESPACE = "timetier"  # the only one that a local store has
CONFIG = {
    "buckets": 64,
    "storage": {"replicas": 1},
    "cold": {"replicas": 1},
    "gateway": {"count": 0},
    "dashboard": {"port": 0},
    "default_table": {"retention": "90d"},
    "tables": {"ledger": {"retention": None}},
}
WITHOUT_STORE = {"dev", "demo", "map"}  # they take no address
ARGUMENTS = {
    "put": "alice 2024-01-15 x --table ledger",
    "get": "alice 2020-01-15 --table ledger",
    **dict.fromkeys(("timeline", "aggregate"), "alice --table ledger"),
    "delete": "alice 2020-01-15 --table ledger",
    "erase": "alice --yes",
    "load": "in.csv --table ledger --owner who --time when",
    "export": "ledger out.jsonl",
    "tables set": "ledger --keep-last 1 --yes",
    "tables drop": "ledger --yes",
    **dict.fromkeys(("changes", "owners", "files"), "ledger"),
    **dict.fromkeys(("consumers retry", "consumers remove"), "ledger group"),
    "consumers reset": "ledger group --start all",
    "explain": "ledger alice 2020-01-15",
    "token create": "app --table ledger --read",
    **dict.fromkeys(("token rotate", "token revoke"), "app"),
    "scale": "--cache-nodes 2",
    **dict.fromkeys(("disk retry", "disk replace"), "cold-0-0 0"),
    "backup": "copies",
    "restore": "copies --drill",
}


def all_commands(group=commands, words=()):
    for name, command in getattr(group, "commands", {}).items():
        if any(one.name == "data_dir" for one in command.params) and name not in WITHOUT_STORE:
            yield " ".join([*words, name])
        yield from all_commands(command, (*words, name))


@pytest.fixture(scope="module")
def place(ray_session, tmp_path_factory):
    """A cluster in `real`, and folders that are not its own."""
    made = tmp_path_factory.mktemp("two-stores")
    (made / "real.yaml").write_text(json.dumps(CONFIG))
    (made / "in.csv").write_text("who,when\nalice,2021-01-01\n")
    timetier.local(made / "local", config={"buckets": 64}).close()
    RouterState.open(made / "stopped", NAMESPACE, None).store.folder.close()
    try:
        start_cluster(load_config(made / "real.yaml", data_dir=made / "real"))
        with timetier.connect() as store:
            store.table("ledger").put("alice", "2020-01-15", b"opening balance")
        shutil.copytree(made / "real" / "router", made / "copy" / "router")
        yield made
    finally:
        stop_cluster(NAMESPACE)


@pytest.fixture
def run(place, local_ray, monkeypatch):
    def run(line, **variables):
        said = io.StringIO()
        with monkeypatch.context() as patch, contextlib.chdir(place):
            for name, value in ({"RAY_ADDRESS": local_ray.address} | variables).items():
                patch.setenv(name, str(value))
            with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
                return run_command(commands, line.split()), said.getvalue()

    return run


def is_untouched(run):
    return "opening balance" in run("timeline alice --table ledger")[1]


@pytest.mark.parametrize("command", list(all_commands()))
def test_every_command_refuses_two_stores(run, place, local_ray, command):
    line, actors = f"{command} {ARGUMENTS.get(command, '')}", running_actors(NAMESPACE)
    cases: list[tuple[str, dict[str, object]]] = [
        (f"--data-dir {name}", {}) for name in ("local", "stopped", "copy", "nothing")
    ]
    cases += [(f"--address {local_ray.address}", {"TIMETIER_DATA": place / name}) for name in ("local", "stopped")]
    for options, variables in cases:
        status, said = run(f"{line} {options}", **variables)
        reasons = ("runs in", "has the data of a local store") if command == "up" else ("two stores are named",)
        assert status == 1 and any(reason in said for reason in reasons), (options, variables, said)
    assert running_actors(NAMESPACE) == actors and is_untouched(run)


@pytest.mark.full
def test_settings_that_agree_or_name_one_store_pass(run, place):
    (place / "link").symlink_to("real")
    RouterState.open(place / "trial", "trial", None).store.folder.close()
    for options in ("--data-dir real", "--data-dir link"):
        assert run(f"tables {options}", TIMETIER_DATA=place / "local")[0] == 0
    for folder in ("real", "nothing", "trial"):  # on the head, on a machine without data, beside another namespace
        assert run("tables", TIMETIER_DATA=place / folder)[0] == 0


@pytest.mark.full
@pytest.mark.parametrize("command", ["up", "restart"])
def test_the_file_of_another_store_is_refused(run, place, command):
    (place / "other.yaml").write_text(json.dumps(CONFIG | {"data_dir": str(place / "stopped")}))
    assert "make them agree" in run(f"{command} --config other.yaml", TIMETIER_DATA=place / "real")[1]
    status, said = run(f"{command} --config other.yaml", TIMETIER_DATA="")
    assert status == 1 and str(place / "stopped") in said


@pytest.mark.full
def test_restart_and_up_count_and_ask_before_a_table_expires_sooner(run, place):
    def retention():
        found = json.loads(run("tables --json")[1])["tables"]
        return next(one["policy"]["retention"] for one in found if one["name"] == "ledger")

    def asks(line):
        status, said = run(f"{line} --data-dir real")
        return status == 1 and "about 1 item would expire" in said and retention() is None

    (place / "later.yaml").write_text(json.dumps(CONFIG | {"tables": {}}))
    harmless = {"ledger": {"retention": None}, "new": {"keep_last": 1, "retention": None}}
    (place / "harmless.yaml").write_text(json.dumps(CONFIG | {"tables": harmless}))
    assert asks("restart --config later.yaml --force")
    stop_cluster(NAMESPACE)
    assert asks("up --config later.yaml")
    assert run("sink")[0] == 0 and is_untouched(run)
    assert run("up --config harmless.yaml --data-dir real")[0] == 0
    assert "keep_last: 1" in run("config show")[1]
    assert run("restart --config later.yaml --force --yes --data-dir real")[0] == 0 and retention() == 90 * 86_400
    assert run("restart --undo --force")[0] == 0 and retention() is None
    assert run("restart --config real.yaml --force --data-dir real")[0] == 0
    assert run("up --config later.yaml --yes --data-dir real")[0] == 0 and retention() == 90 * 86_400
