"""MongoDB in the comparison: it gives the guarantees that the tables name, and runs the workloads in each way."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.harness.command import temporary_folder
from timetier.benchmarks.systems.client_processes import time_calls_anywhere
from timetier.benchmarks.systems.servers import Mongo
from timetier.jobs.bench.workloads import WORKLOADS, CountedCalls, client_cpu

pytestmark = [pytest.mark.long, pytest.mark.soak]


@pytest.fixture(scope="module")
def socket() -> Iterator[str]:
    """That of the primary of three members."""
    server = Mongo()
    with temporary_folder("mongo") as folder:
        try:
            server.start(folder)
            yield server.client["socket"]
        finally:
            server.stop()


@contextlib.contextmanager
def connected(socket: str, *, linearizable: bool) -> Iterator[Any]:
    from timetier.benchmarks.systems.mongo_client import MongoClient  # only the soak has PyMongo

    client = MongoClient(socket, linearizable=linearizable)
    try:
        yield client
    finally:
        asyncio.run(client.close())


@pytest.mark.parametrize("linearizable", [True, False])
def test_writes_ask_for_a_majority_and_only_linearizable_reads_do_so_too(socket: str, linearizable: bool) -> None:
    with connected(socket, linearizable=linearizable) as client:
        api, database = client.apis["threads"], client._database
        write = api.write(str(linearizable), 1, b"value")
        database.command("profile", 2)
        api.put(write)
        database.command("profile", 0)
        concern = database["system.profile"].find_one({"op": "insert"})["command"]["writeConcern"]
        assert concern == {"w": "majority", "j": True}
        assert len(database.client.admin.command("replSetGetStatus")["members"]) == 3
        with pytest.raises(RuntimeError, match="has not written everything"):
            api.put(write)

        log, proof = database.client.local["oplog.rs"], {"o.msg": "linearizable read"}
        before = log.count_documents(proof)
        assert [api.values(api.get(api.key(str(linearizable), at))) for at in (1, 2)] == [[b"value"], [None]]
        assert log.count_documents(proof) - before == 2 * linearizable


def test_several_processes_make_each_call_once_and_count_what_they_have_made(socket: str) -> None:
    with connected(socket, linearizable=False) as client:
        for name, api in client.apis.items():
            if "processes" in name:
                calls: Any = CountedCalls((api.put, (api.write(name, at, b""),)) for at in range(10**6))
                timing = asyncio.run(time_calls_anywhere(api, calls, WORKLOADS["put1x64"], 0.2, client_cpu))
                written = client._database["items"].count_documents({"_id": {"$regex": f"^{name}:"}})
                assert written == timing.calls == calls.taken >= 2


def test_a_small_comparison_checks_the_answers_and_measures_each_kind_of_workload() -> None:
    workloads = ["get1", "get100", "page1", "page50", "put100", "mix64", "feed64next"]
    options = ["--system", "mongodb", "--items", "2500", "--memory-items", "0", "--owners", "0", "--no-keep-awake"]
    report = quick_report("compare", *options, *(f"--workload={name}" for name in workloads))
    assert [name for name, found in report["figures"].items() if found["mongodb"]["per_s"]["median"]] == workloads
    assert "profile-guided optimisation" in report["machine"]["python"]
