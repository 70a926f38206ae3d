"""Drops and the collector write to a bucket's system timeline too. That does not fail a run which scans the bucket."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from clusters.clocked_cluster import ClockedCluster, play
from clusters.three_tiers import NOW_US, SINK
from timetier.cluster.access.requests.reads_and_writes import WriteRequest, write
from timetier.cluster.infra.scripting.effects import Script, Sleep
from timetier.cluster.model.blocks.link import FENCE_KEY
from timetier.cluster.model.keys import system_timeline
from timetier.cluster.model.messages import PUT, Scan
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.script import SinkReport, TableSink, sink


def test_a_bucket_that_changes_between_two_pages_is_scanned_again(tmp_path: Path) -> None:
    async def steps(cluster: ClockedCluster) -> None:
        view, task = cluster.store.view, TableSink(b"t", cluster.policy, CutOffs(2 * NOW_US, 2 * NOW_US))
        script = sink(view, [task], run="run", now_us=NOW_US, settings=replace(SINK, scan_bytes=1_000))

        def disturbed() -> Script[SinkReport]:
            yield Sleep(0.1)  # until all replicas know of the items
            effect = next(script)
            while not (isinstance(effect, list) and isinstance(scan := effect[0].message, Scan) and scan.cursor):
                effect = script.send((yield effect))
            yield from write(view, [WriteRequest(system_timeline(scan.bucket), bytes((PUT,)), [FENCE_KEY], [b""])], 5)
            yield Sleep(0.1)
            try:
                while True:
                    effect = script.send((yield effect))
            except StopIteration as end:
                report: SinkReport = end.value
                return report

        await cluster.table.put_many([("alice", NOW_US + at, bytes(500)) for at in range(10)])
        report = await cluster.run(disturbed())
        assert (report.errors, report.rows) == ([], 10)

    play(tmp_path, steps)
