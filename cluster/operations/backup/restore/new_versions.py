"""What a restore does, beside setting a base, to give no version twice (`timelines/version_bases.py`).

A state gets a version of its own if the lost cluster may have shown another state under its version: if it is doubtful,
or if its items may expire. (A retention that was set after the backup has given new versions: `sink/horizons.py`.) And
a table gets a base before it gets items from another cluster, where its timelines would count from 1 again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from ....errors import Unavailable
from ....infra.scripting.view import View
from ....infra.transports.base import CallError, Transport
from ....model.keys import bucket_of, is_system, split_timeline
from ....model.messages import AskRestore, RestoreInfo, TimelineState
from ....model.messages.deletion_summary import DeletionSummary
from ....model.timelines.erasures import decode_record, record_id
from ....model.timelines.id_kinds import last_stamp
from ....model.timelines.version_bases import VersionBases, has_public_versions, unused_version
from ....nodes.replica.state.bucket_summaries import horizons_in
from ....nodes.replica.state.rows import VERSION_BYTES
from ..archive.format import Manifest, read_group_rows
from ..archive.target import Target

RaiseBase = Callable[[str, int], Awaitable[None]]
"""Raises the base of a table, and returns when the restore's view has it."""

_CALL_TIMEOUT_S = 10.0
_MAX_WAIT_S = 60.0
_PAUSE_S = 0.1


class OwnVersions:
    """Takes the states of a backup in their order. Creating it blocks."""

    def __init__(self, target: Target, manifest: Manifest, cluster_id: str) -> None:
        self._manifest = manifest
        self._chance = xxh3_64_intdigest(cluster_id.encode())  # the same in a run that resumes this one
        self._horizons: set[tuple[int, bytes]] = set()  # buckets and tables
        rows = (row for file in manifest.saved_groups.erased for row in read_group_rows(target, file))
        self._erasures = {row.id: decode_record(row.value).version for row in rows}

    def give(self, state: TimelineState) -> TimelineState:
        """Return an installment of a state as it is to be restored."""
        if is_system(state.timeline):
            tables = horizons_in(name[:-VERSION_BYTES] for name in state.row_keys)
            self._horizons.update((bucket_of(state.timeline), table) for table in tables)
            return state
        bucket, table, owner = split_timeline(state.timeline)
        if not (has_public_versions(table) and (state.is_doubtful or self._may_expire(state, bucket, table, owner))):
            return state
        # Each restore of a backup needs another one. No timeline counts up to the later half of this span.
        began_us = self._manifest.began_us
        version = unused_version(state.version, began_us - self._chance % (abs(began_us - state.version) // 2 + 1))
        if state.is_doubtful:
            old, new = state.version.to_bytes(VERSION_BYTES), version.to_bytes(VERSION_BYTES)
            state.row_keys = [name[:-VERSION_BYTES] + new if name.endswith(old) else name for name in state.row_keys]
        elif not state.before:  # consumers have missed no deletion, but a watch can't go on from an earlier version
            deletions = DeletionSummary.decode(state.deletions)
            deletions.skip_to(state.version)
            state.deletions = replace(deletions, through=version, batches=None).encode()
        forgotten = max(state.forgotten, last_stamp(one for _, ids in state.request_ids for one in ids))
        return replace(state, version=version, request_ids=[], forgotten=forgotten)  # a log has no gaps

    def _may_expire(self, state: TimelineState, bucket: int, table: bytes, owner: bytes) -> bool:
        """Not so an erased timeline. One without receipts, of an early format, needs its log for idempotency keys."""
        policy = self._manifest.tables.get(table.decode(), self._manifest.default_table)
        return (
            (bool(policy and policy.retention) or (bucket, table) in self._horizons)
            and state.receipts is not None
            and state.version != self._erasures.get(record_id(table.decode(), owner))
        )


class NewVersions:
    """The base for one table. `raise_base`: None if the cluster's topology is fixed."""

    def __init__(
        self, view: View, transport: Transport, raise_base: RaiseBase | None, manifest: Manifest, into: str
    ) -> None:
        topology = view.routing.topology
        self._view = view
        self._transport = transport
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
                info = await self._transport.call(node, AskRestore(), _CALL_TIMEOUT_S)
            except (CallError, Unavailable):
                return
            if not isinstance(info, RestoreInfo) or info.epoch >= epoch:
                return
            if self._view.now() > ends_s:
                raise Unavailable(f"{node} gets no updates from the Router: run the same command again")
            await asyncio.sleep(_PAUSE_S)
