"""`benchmarks.scale`: what it writes is what a group would have written, and all of it works at a small size."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.verifying import verify_replicas
from timetier.benchmarks import scale
from timetier.benchmarks.harness import command
from timetier.benchmarks.harness.nodes import NodeProcesses, open_store, topology_in
from timetier.benchmarks.harness.prefill import fill
from timetier.benchmarks.scale import TABLE, Shape, make_config
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.operations.admin.verify import VerifySettings

pytestmark = pytest.mark.long


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """Sockets lie in it, whose paths must be short."""
    with tempfile.TemporaryDirectory(prefix="sc") as folder:
        yield Path(folder)


@pytest.mark.soak
def test_prefilled_replicas_are_alike_and_serve_every_item_and_take_writes(short_folder: Path) -> None:
    shape = Shape(timelines=60, items=60 * 300)
    config = make_config(short_folder, shape)
    topology = topology_in(short_folder, config)
    data = shape.data()
    fill(short_folder, topology, config, TABLE, data, replicas=3)

    async def work(nodes: NodeProcesses) -> None:
        async with open_store(nodes.folder, nodes.config) as store:
            table = store.table(TABLE)
            page = await table.timeline(data.names[7], limit=300)
            expected = [data.write(*data.key(7 * 300 + at)) for at in range(299, -1, -1)]
            assert [(item.timestamp, item.value) for item in page.items] == [(when, v) for _, when, v in expected]
            assert page.version == 300
            assert await table.put(data.names[7], data.base + 1, b"late") == 301
            report = await drive(verify_replicas(store.view.routing, settings=VerifySettings()), store.transport)
            assert report.ok
            assert report.timelines == 60

    with NodeProcesses(short_folder, config) as nodes:
        asyncio.run(work(nodes))


@pytest.mark.soak
def test_a_small_run_measures_a_configuration_and_every_start(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "end_on_signals", lambda: None)
    # One of the two, since each has many processes.
    monkeypatch.setattr(scale, "shapes", lambda items, quick: [Shape(items // 10, items, copies=1)])
    scale.main(["--quick", "--json"], standalone_mode=False)
    report = json.loads(capsys.readouterr().out)
    (shape,) = report["shapes"]
    assert set(shape["workloads"]) == {"get1000x4", "get1x64", "page50", "put1000", "cold put"}
    assert all(found["per_s"] > 0 and found["cpu_us"] > 0 for found in shape["workloads"].values())
    assert [start["items"] for start in report["starts"]] == [0, 10_000]
