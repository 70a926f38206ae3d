"""A local store among other users, mounts and temporary folders, and its helper process. They need root."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys

import msgspec
import psutil
import pytest
import timetier
from programs.python_prompt import python_prompt
from support.folders import contents
from support.local_stores import host_of
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.connection.local_claims import Claim, has_own_locks
from timetier.cluster.api.connection.local_stores import process_state
from timetier.local_store import server_client

pytestmark = pytest.mark.long

SMALL = {"buckets": 64, "client": {"timeout_s": 120}}
OPEN = f"store = timetier.local(os.environ['FOLDER'], config={SMALL})"
APPEND = "store.table('t').append('a', b'x').version"


def append(store):
    return store.table("t").append("a", b"x").version


def command(*words, before=()):
    line = [*before, sys.executable, "-m", "timetier.jobs.command_line", *words]
    return subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT_S)


@pytest.mark.full
@pytest.mark.parametrize("name", ["d", "long" * 30])
def test_a_command_that_does_not_see_the_temporary_folder_of_the_service_takes_a_backup(tmp_path_factory, name):
    top, hidden = tmp_path_factory.mktemp("s"), tmp_path_factory.mktemp("t")
    with python_prompt(FOLDER=top / name, TMPDIR=hidden) as service:
        service.run(OPEN)
        assert service(APPEND) == 1 and len(list((top / name).rglob("*.sock"))) == 4
        hide = ["unshare", "-m", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', hidden]
        assert command("backup", top / "backups", "--data-dir", top / name, before=hide).returncode == 0
    assert not [*hidden.iterdir(), *(top / name).glob(".sockets*"), *(top / name).glob("*.claim")]


def test_root_writes_nothing_to_the_store_of_another_user(tmp_path):
    (folder := tmp_path / "data").mkdir()
    os.chown(folder, 54321, 54321)
    for _ in range(2):  # as in a container: the folder is another user's, but the store is root's
        timetier.local(folder, config=SMALL).close()
    subprocess.run(["chown", "-R", "54321", folder], check=True)
    before = contents(folder)
    with pytest.raises(timetier.ConfigError, match="sudo -u '#54321'"):
        timetier.local(folder)
    assert "belongs to the user" in command("backup", tmp_path / "backups", "--data-dir", folder).stderr
    assert contents(folder) == before and {path.stat().st_uid for path in folder.rglob("*")} == {54321}


@pytest.mark.parametrize(("first", "second"), [("guest", "host"), ("host", "guest")])
def test_an_opener_that_shares_no_locks_is_refused_until_the_first_has_ended(tmp_path, first, second):
    for side in (first, second):
        (tmp_path / side).mkdir()
    subprocess.run(["bindfs", tmp_path / "host", tmp_path / "guest"], check=True)
    try:
        with python_prompt(FOLDER=tmp_path / first / "data") as service:
            service.run(OPEN)
            host = host_of(tmp_path / first / "data")
            for version in (1, 2):
                assert service(APPEND) == version
                with pytest.raises(timetier.ConfigError, match=f"open in process {host} .* shares no locks"):
                    timetier.local(tmp_path / second / "data")
            service.process.send_signal(signal.SIGSTOP)
            os.kill(host, signal.SIGKILL)
            service.kill()
        until(lambda: process_state(host) == "ended")
        with timetier.local(tmp_path / second / "data") as store:
            assert append(store) == 3
        assert not list(tmp_path.glob("host/data/*.claim"))
    finally:
        subprocess.run(["umount", "-l", tmp_path / "guest"], check=True)


@pytest.mark.parametrize(
    ("differences", "is_refused"),
    [
        ({"has_own_locks": True, "boot": "vm", "hostname": "vm"}, True),
        ({"has_own_locks": True, "device": 2, "pid_namespace": "container"}, True),
        ({"has_own_locks": True, "boot": "before a crash"}, False),
        ({"has_own_locks": True, "pid_namespace": "a former container"}, False),
        ({"boot": "other", "hostname": "where the disk was before"}, False),
    ],
)
def test_a_claim_counts_unless_its_process_has_certainly_ended(differences, is_refused):
    own = Claim("laptop", "id", "boot", "namespace", 1, 1, has_own_locks=False)
    assert msgspec.structs.replace(own, **differences).may_be_hidden_from(own) == is_refused


def test_a_process_that_is_reaped_while_it_is_looked_at_has_ended(monkeypatch):
    child, status = subprocess.Popen(["true"]), psutil.Process.status

    def reap_and_ask(process):
        child.wait()
        return status(process)

    monkeypatch.setattr(psutil.Process, "status", reap_and_ask)
    assert process_state(child.pid) == "ended"


def test_mounts_with_their_own_locks_are_known_by_type_or_option():
    kinds = ["fuse.sshfs a: rw", "virtiofs a rw", "nfs a:/ rw,nolock", "nfs4 a:/ local_lock=none", "fuseblk a rw"]
    found = [has_own_locks(os.makedev(0, 9), f"2 1 0:9 / /mnt rw shared:1 - {kind}") for kind in kinds]
    assert found == [True, True, True, False, False]


def test_errors_name_a_suspended_helper_and_close_does_not_wait_for_it(tmp_path, monkeypatch):
    monkeypatch.setattr(server_client, "_LOOK_S", 0.1)
    store = timetier.local(tmp_path, config=SMALL | {"client": {"timeout_s": 1}})
    table, host = store.table("t"), host_of(tmp_path)
    with contextlib.suppress(timetier.TimeTierError):  # on a busy machine
        append(store)  # so that one node is connected, and the others are not
    os.kill(host, signal.SIGSTOP)
    try:
        for call in (
            lambda: append(store),
            lambda: table.timeline("a"),
            lambda: table.count("a"),
            lambda: store.run(store._twin.router_call("hello", timeout_s=0.1)),
            timetier.local,
        ):
            with pytest.raises(timetier.TimeTierError, match=f"process {host}, which is suspended"):
                call()
        store.close()
    finally:
        os.kill(host, signal.SIGCONT)
    until(lambda: not host_of(tmp_path))


def test_the_helper_serves_beside_a_suspended_application_outlasts_sigterm_and_ends_with_it(tmp_path):
    with python_prompt(FOLDER=tmp_path) as service:
        service.run(OPEN)
        os.kill(host := host_of(tmp_path), signal.SIGTERM)
        service.process.send_signal(signal.SIGSTOP)
        with timetier.local(tmp_path) as store:
            assert (append(store), host_of(tmp_path)) == (1, host)
        service.kill()
    until(lambda: process_state(host) == "ended")


@pytest.mark.full
def test_stores_share_a_helper_which_ends_when_it_is_idle(tmp_path):
    with python_prompt(FOLDER=tmp_path) as service:
        service.run(f"{OPEN}; other = timetier.local()")
        host = service("other.status()['nodes']['storage-0-0']['pid']")
        assert host == host_of(tmp_path)
        service.run("store.close(); other.close()")
        until(lambda: process_state(host) == "ended")
        service.run(OPEN)
        assert service(APPEND) == 1


def test_the_logs_of_the_nodes_reach_the_application(tmp_path, caplog):
    with timetier.local(tmp_path / "data", config=SMALL):
        (tmp_path / "data").rename(tmp_path / "aside")
        until(lambda: any(record.name.startswith("timetier.cluster.nodes.storage") for record in caplog.records))
    assert "replaced" in caplog.text


def test_a_frozen_program_runs_the_nodes_itself(tmp_path):
    with python_prompt(FOLDER=tmp_path) as frozen:
        frozen.run(f"sys.frozen = True; {OPEN}")
        assert (frozen(APPEND), host_of(tmp_path)) == (1, frozen.process.pid)
    assert frozen.process.returncode == 0


def test_the_helper_does_not_depend_on_the_working_folder_that_it_was_started_in(tmp_path):
    with python_prompt(FOLDER=tmp_path / "data", FIRST=tmp_path / "first") as service:
        service.run(f"first = os.environ['FIRST']; os.mkdir(first); os.chdir(first); {OPEN}")
        service.run("os.chdir('/'); os.rmdir(first); timetier.local().close()")
        assert service(APPEND) == 1
