"""What a client says while it can't reach the Router."""

import asyncio
from random import Random
from typing import Any, cast

from support.client_settings import client_settings
from support.topologies import small_topology
from timetier.cluster.access.requests import topology_poller
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.view import View


def test_a_restart_of_the_router_is_no_warning_and_a_long_absence_is_one(monkeypatch, caplog):
    monkeypatch.setattr(topology_poller, "LONGEST_PAUSE_S", 0.0)
    warnings = []  # their number at each poll; ten seconds pass between two

    async def run():
        enough = asyncio.Event()

        class AbsentRouter:
            async def fetch(self, known_epoch, timeout_s):
                warnings.append(caplog.text.count("can't update the topology"))
                if len(warnings) == 12:
                    enough.set()
                raise Unavailable("it is away")

        view = View(small_topology(), now=lambda: 10.0 * len(warnings), random=Random(1), settings=client_settings())
        poller = topology_poller.TopologyPoller(
            AbsentRouter(), view, cast(Any, None)
        )  # no topology arrives for a transport
        await enough.wait()
        await poller.stop()

    asyncio.run(run())
    assert warnings[:12] == [0] * 7 + [1] * 5
