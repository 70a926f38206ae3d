"""After `InProcessCluster.quiesce` a test may count rows, however late the replicas are."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters import delayed_maintenance
from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from timetier.cluster.model.keys import item_key


@pytest.mark.medium
def test_it_outlasts_delayed_maintenance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delayed_maintenance, "DELAY_S", 5.0)
    delayed_maintenance.delay_maintenance(monkeypatch)

    async def main() -> None:
        async with ScriptedCluster(tmp_path) as cluster:
            await cluster.put(cluster.key("t", b"a"), {item_key(at): b"old" for at in range(5)})
            await cluster.quiesce()
            assert (await cluster.sink("t", 10, "first")).rows == 5
            await cluster.quiesce()
            assert cluster.evicted() == 5
            assert (await cluster.sink("t", 10, "second")).rows == 0

    virtual_time.run(main())
