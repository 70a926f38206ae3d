"""The output that the manual shows is what the product prints. Tests that have a cluster check the other samples."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import timetier
from support.page_samples import assert_sample, samples
from support.statuses import actor_status, status_with
from timetier.cluster.model.placement.rebalancing import Rebalancing, describe
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.jobs.commands.scale import _cold_text, _storage_text
from timetier.jobs.commands.status import status_text
from timetier.jobs.commands.upgrade import _finish_text, _upgrade_text

Run = Callable[..., str]
NO_OUTPUT = ("POST ", "T=$(", "{__name__", "worker_rlimit_nofile")  # requests, commands, a query, settings of nginx
EXACT = ("times: ", '{"owner":')  # test_examples.py compares these byte for byte


@pytest.fixture
def run(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("TIMETIER_DATA", str(tmp_path / "data"))
    monkeypatch.setattr("timetier.actors.runtime.store_choice.is_connected", lambda: False)  # other tests use Ray
    monkeypatch.setattr("timetier.jobs.commands.common.is_connected", lambda: False)
    monkeypatch.chdir(tmp_path)

    def command(line: str, status: int = 0) -> str:
        found = run_command(commands, line.split())
        output = "".join(capsys.readouterr())
        assert found == status, output
        return output

    return command


def test_each_sample_has_a_test() -> None:
    sources = "".join(path.read_text() for path in Path(__file__).parent.rglob("test_*.py"))
    checked = [words for _, words in re.findall(r"""assert_sample\(\s*(["'])(.+?)\1""", sources)]
    outputs = [sample for sample in samples() if not sample.startswith(NO_OUTPUT + EXACT)]
    assert [sample for sample in outputs if not any(words in sample for words in checked)] == []
    assert [words for words in checked if not any(words in sample for sample in outputs)] == []


@pytest.mark.parametrize("last", ["", "removed: cache-0-1", "added: cache-0-1 too"])
def test_other_words_than_those_of_a_sample_are_noticed(last: str) -> None:
    with pytest.raises(AssertionError, match="the manual has\nadded"):
        assert_sample("added: cache", f"3 cache nodes per storage group\n{last}")


@pytest.mark.full
@pytest.mark.medium
def test_backups_restores_and_an_erasure(run: Run, tmp_path: Path) -> None:
    with timetier.local(tmp_path / "data") as store:
        moments = store.table("moments")
        for table in (moments, store.table("notes")):
            table.put_many([(who, f"2024-01-1{day}", b"hi") for who in ("alice", "bob", "cy") for day in range(2)])
        run("sink --table moments --by-event-time --before 2025-01-01")
        assert_sample("copied, 0 kept", first := run("backup backups"))
        moments.append("alice", b"a mistake")
        moments.delete_timeline("bob")
        assert_sample("owners left out", run("restore backups --table moments", 1))
        assert_sample("needed no change", run("restore backups --table moments --undelete --overwrite"))
        run("backup backups")
        assert_sample("deleted from", run("erase alice --backups backups --yes"))
        assert_sample("(was never)", run("tables set moments --retention 30d --yes"))
        store.drop_table("moments")
        run("backup backups")
        assert_sample("cold files  cluster", run("backup list backups"))
    with timetier.local(tmp_path / "new"):
        assert_sample(
            "read back and compared", run(f"restore backups --name {first.split()[1]} --replace --data-dir new")
        )


@pytest.mark.medium
def test_what_is_still_to_be_erased(run: Run, tmp_path: Path) -> None:
    with timetier.local(tmp_path / "data") as store:
        moments = store.table("moments")
        moments.put_many([("alice", f"2024-01-1{day}", b"hi") for day in range(5)])
        run("sink --table moments --by-event-time --before 2025-01-01")
        moments.put_many([("alice", f"2024-01-1{day}", b"hello") for day in range(2)])
        assert_sample("still to be erased", run("explain moments alice"))


def test_an_upgrade() -> None:
    moved = _upgrade_text({"version": timetier.__version__, "python": "python", "restarted": ["router"]}, undo=False)
    assert_sample("once you trust it", moved)
    assert_sample("is finished", _finish_text({"version": timetier.__version__, "cluster_version": 4}))


def test_moves() -> None:
    assert_sample("buckets moved", _storage_text(describe(Rebalancing(7, 1, 2, moved=400), 1_024)))
    two, one = (_storage_text({"state": "done", "storage_groups": groups}) for groups in (2, 1))
    assert_sample("2 storage groups; nothing", two + "\n" + _cold_text({"state": "none", "cold_groups": 1}))
    cold = _cold_text({"state": "done", "cold_groups": 1, "store": "s3://history/shop"})
    assert_sample("cold group on", f"{one}\n{cold}")


def test_how_far_erasure_has_come() -> None:
    node = actor_status("storage-0-2", state="voting", space={"erased_until_us": 10**15})
    router = actor_status("router", runs=[{"run": "sink-1", "state": "succeeded", "erased_before": 2e9}])
    text = status_text(status_with(nodes=[node], router=router))
    assert_sample("deleted or replaced before", text)
