"""A client connects while an upgrade replaces the Router. `jobs/commands/test_upgrade.py` has it on a real Ray."""

from __future__ import annotations

import asyncio

import pytest
from timetier.actors.client import connection
from timetier.actors.router.stub import RouterStub
from timetier.cluster.errors import Unavailable


@pytest.mark.parametrize(("away_s", "locked_s"), [(30, 40), (5, 5)], ids=["slow", "ends during a failed call"])
def test_the_first_topology_is_waited_for(monkeypatch, away_s, locked_s):
    passed_s = 0

    async def call(*_, timeout_s):
        nonlocal passed_s
        if passed_s < away_s:
            passed_s += 1
            raise Unavailable("the Router can't start")
        return b"topology"

    def get_lock(*_):
        if passed_s >= locked_s:
            raise ValueError("no such actor")

    async def main():
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "time", lambda: passed_s)
        return await connection.ReconnectingStub("upgraded").topology()

    monkeypatch.setattr(RouterStub, "call", call)
    monkeypatch.setattr(connection, "get_actor", get_lock)
    monkeypatch.setattr(connection, "_PAUSE_S", 0)
    monkeypatch.setattr("timetier.actors.router.stub.decode_topology", bytes.decode)
    assert asyncio.run(main()) == "topology"
