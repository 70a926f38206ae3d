"""What a restore does, beside setting a base, to give no version twice (`timelines/version_bases.py`).

A doubtful state gets a version of its own. And a table gets a base before it gets items from another cluster, where its
timelines would count from 1 again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from ..carriers.base import CallError, Carrier
from ..errors import Unavailable
from ..keys import table_in
from ..messages import AskRestore, RestoreFacts, TimelineState
from ..replica.state.rows import VERSION_BYTES
from ..scripting.view import View
from ..timelines.request_stamps import last_stamp
from ..timelines.version_bases import VersionBases, has_public_versions, unused_version
from .format import Manifest

RaiseBase = Callable[[str, int], Awaitable[None]]
"""Raises the base of a table, and returns when the restore's view has it."""

_CALL_TIMEOUT_S = 10.0
_MAX_WAIT_S = 60.0
_PAUSE_S = 0.1


def with_own_version(state: TimelineState, manifest: Manifest) -> TimelineState:
    """Return a piece of a doubtful state under a version that no cluster has given, the same in each restore."""
    if not has_public_versions(table_in(state.timeline)):
        return state
    version = unused_version(state.version, manifest.began_us)
    old, new = state.version.to_bytes(VERSION_BYTES), version.to_bytes(VERSION_BYTES)
    names = [name[:-VERSION_BYTES] + new if name.endswith(old) else name for name in state.row_keys]
    forgotten = max(state.forgotten, last_stamp(one for _, ids in state.request_ids for one in ids))
    return replace(state, version=version, row_keys=names, request_ids=[], forgotten=forgotten)  # a log has no gaps


class NewVersions:
    """The base for one table. `raise_base`: None if the cluster's topology is fixed."""

    def __init__(
        self, view: View, carrier: Carrier, raise_base: RaiseBase | None, manifest: Manifest, into: str
    ) -> None:
        topology = view.routing.topology
        self._view = view
        self._carrier = carrier
        self._raise_base = None if manifest.cluster_id == topology.cluster_id else raise_base
        self._ended_us = manifest.ended_us
        self._table = into

    async def apply(self) -> None:
        """Raise the base, unless it is from after the backup, and wait until it holds. Raises Unavailable."""
        if self._raise_base is None:
            return
        if VersionBases(self._view.routing.topology.version_bases).of_table(self._table.encode()) <= self._ended_us:
            await self._raise_base(self._table, unused_version(self._ended_us, time.time_ns() // 1_000))
        routing = self._view.routing
        nodes = [node for group in range(routing.topology.storage_groups) for node in routing.storage_nodes(group)]
        await asyncio.gather(*(self._wait_for(node, routing.topology.epoch) for node in nodes))
        self._raise_base = None

    async def _wait_for(self, node: str, epoch: int) -> None:
        """Wait until a replica has a topology. One that is down gets it when it starts."""
        ends_s = self._view.now() + _MAX_WAIT_S
        while True:
            try:
                facts = await self._carrier.call(node, AskRestore(), _CALL_TIMEOUT_S)
            except (CallError, Unavailable):
                return
            if not isinstance(facts, RestoreFacts) or facts.epoch >= epoch:
                return
            if self._view.now() > ends_s:
                raise Unavailable(f"{node} gets no updates from the Router: run the same command again")
            await asyncio.sleep(_PAUSE_S)
