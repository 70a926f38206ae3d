"""What the actor that moves buckets tells of its progress."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any, cast

from support.client_settings import client_settings
from support.topologies import small_topology
from timetier.actors.scaling.bucket_mover import BucketMover
from timetier.cluster.base.support.task_runner import TaskRunner
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.placement.rebalancing import Rebalancing


class Store:
    """A connection to a Router that takes whatever it is told."""

    def __init__(self) -> None:
        self.view = View(small_topology(buckets=128), now=lambda: 0.0, random=Random(1), settings=client_settings())

    async def router_call(self, *_: Any, **__: Any) -> None:
        await asyncio.sleep(0)


class Mover(BucketMover):
    """The actor without its process: nothing moves."""

    def __init__(self) -> None:
        self._store = cast("Any", Store())
        self._connecting = asyncio.Lock()
        self._rebalancing = self._began = self._mover = None
        self._reason = ""
        self._logged_tenths = -1
        self.tasks = TaskRunner("mover")


def test_a_state_that_is_published_late_does_not_hide_an_order() -> None:
    """`pause` was decided while the batch before it was being published."""

    async def body() -> None:
        mover = Mover()
        await mover._publish(Rebalancing(8, 1, 2, moved=8, paused=True))
        await mover._publish(Rebalancing(7, 1, 2, moved=8, batch=8))
        assert (await mover.status())["state"] == "paused"

    asyncio.run(body())
