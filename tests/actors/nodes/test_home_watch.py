"""Which machines a node without data looks at again. `tests/machines.py` has the search on a real Ray."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
from timetier.actors.nodes.home_watch import HomeWatch
from timetier.actors.runtime import folder_search
from timetier.actors.runtime.ray_nodes import Machine
from timetier.cluster.infra.folders.folder_identity import open_identity


@pytest.mark.parametrize(("labels", "watched"), [({"zone": "c"}, {"spare"}), ({}, set())])
def test_a_rejoin_looks_only_once_at_the_other_machines_of_the_user(tmp_path, monkeypatch, labels, watched):
    machines = {name: Machine(name, {} if name == "gpu" else labels, name == "own") for name in ("own", "spare", "gpu")}
    visits = Counter[str]()
    monkeypatch.setattr(folder_search, "AGAIN_S", -1.0)
    monkeypatch.setattr(folder_search, "ray", SimpleNamespace(wait=lambda tasks, timeout: [tasks], get=lambda _: {}))
    monkeypatch.setattr(folder_search, "own_machine", lambda: "own")
    monkeypatch.setattr(folder_search, "live_machines", lambda: machines)
    monkeypatch.setattr(folder_search, "_start_visit", lambda machine, *_: visits.update([machine]))
    open_identity(tmp_path / "storage-0-2", "id", "storage-0-2", may_format=False, may_learn=True).close()
    watch = HomeWatch(tmp_path / "storage-0-2", "id")
    assert {watch.find(labels).machine for _ in range(5)} == {"own"}
    assert visits == {name: 5 if name in watched else 1 for name in ("spare", "gpu")}
