"""What the commands do with the changes that wait for consumer groups."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import timetier
from support.commands_in_this_process import opened, run, terminal  # noqa: F401  (a fixture)
from support.markers import files_with
from support.seeds import seeded
from support.waiting import until

pytestmark = pytest.mark.medium


def drained(table: timetier.Table) -> dict[str, list[bytes]]:
    got: dict[str, list[bytes]] = {}
    for work in table.consume("job", drain=True, timeout_s=120):
        got.setdefault(str(work.owner), []).extend(change.value for change in work.changes if change.kind == "put")
        work.done()
    return got


def test_an_erasure_spares_the_changes_of_others_and_a_purge_reports_those_that_it_drops() -> None:
    secrets = {owner: seeded.randbytes(32) for owner in ("erased", "served", "purged")}
    with opened("a") as store:
        table = store.table("orders")
        drained(table)
        for owner in ("erased", "served"):
            table.put(owner, 1, secrets[owner])
            table.put(owner, 1, b"shipped")
        run("erase erased --yes", "a")
        assert not files_with(Path("a"), secrets["erased"]) and files_with(Path("a"), secrets["served"])
        assert drained(table) == {"erased": [], "served": [secrets["served"], b"shipped"]}

        table.put("purged", 1, secrets["purged"])
        table.put("purged", 1, b"shipped")
        assert "consumer group orders/job has lost changes of 1 owner" in run("sink --purge", "a")
        assert not any(files_with(Path("a"), secret) for secret in secrets.values())
        assert drained(table) == {"purged": [b"shipped"]}
        (group,) = json.loads(run("consumers --json", "a"))["groups"]
        assert (group["lost_owners"], group["gap_owners"]) == (1, 0)


@pytest.mark.full
def test_a_purge_lets_a_running_group_catch_up() -> None:
    states, got = [seeded.randbytes(32) for _ in range(3)], list[bytes]()
    with opened("a") as store, ThreadPoolExecutor(1) as pool:
        table = store.table("orders")
        drained(table)
        for state in states:
            table.put("ann", 1, state)

        def work_slowly() -> None:
            for work in table.consume("job", max_changes=1, drain=True, timeout_s=120):
                got.extend(change.value for change in work.changes)
                time.sleep(2)
                work.done()

        worker = pool.submit(work_slowly)
        until(lambda: got, "the worker to begin")
        for _ in range(2):  # behind what it has read ahead
            states.append(seeded.randbytes(32))
            table.put("ann", 1, states[-1])
        report = store.sink(purge=True)
        worker.result()
        assert report["purged"] and not report.get("dropped_changes") and got == states
        assert not files_with(Path("a"), states[-2])
