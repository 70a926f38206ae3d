"""Probes of the storage groups that a client doubts (see `scripting/health/outages.py`).

A ping would not do: replicas may answer it although they are still starting, have disks that hang, or can't reach one
another. So a probe is a read or a write like any other, of an internal timeline that never gets an item.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from ...base.node_names import tier_of
from ...base.support.majority import is_majority
from ...base.support.task_runner import TaskRunner
from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...infra.scripting.health.outages import Outages
from ...infra.scripting.view import View
from ...model.keys import item_key
from ...model.messages import DELETE, MISPLACED, QUARANTINED
from ...model.timelines.internal import Internal
from .batch import RequestBatch
from .read_requests import ReadQueries
from .reads_and_writes import ItemBatch, WriteBatch
from .write_requests import WriteRequest

_NO_VERSION = (1 << 62) + 1  # no timeline reaches it


class _Probe(RequestBatch[Any, Any]):
    """A request that is sent although its `group` is down. It ends with any outcome that concerns only its timeline.

    A group that waits for its first buckets is asked for a foreign one, and is up if a majority says so.
    """

    is_probe = True
    group = 0

    def candidates(self, index: int) -> list[str]:
        routing = self.view.routing
        is_foreign = routing.storage_groups([self.requests[index].timeline]) != [self.group]
        if is_foreign and self.group < routing.topology.storage_groups:
            return routing.storage_nodes(self.group)
        return super().candidates(index)  # type: ignore[safe-super]  # that of the kind of batch

    def plan(self) -> dict[str, list[int]]:
        return {RequestBatch.pick(self, 0): [0]}  # without the shortcuts to the timeline's first node

    def retry_outcome(self, node: str, index: int, outcome: int, cause: str = "") -> None:
        if outcome == MISPLACED:  # any single node can say that
            refusers = self._refusers.setdefault((index, outcome), set())
            refusers.update([node] if tier_of(node) == "storage" else [])
            if not is_majority(len(refusers), self.view.routing.topology.storage_replicas):
                self.retry(node, [index], "it does not own that bucket")
                return
        if outcome in (MISPLACED, QUARANTINED):
            self.results[index] = True
        else:
            super().retry_outcome(node, index, outcome, cause)

    def _groups_of(self, indices: Sequence[int]) -> list[int]:
        return [self.group] * len(indices)


class _ReadProbe(_Probe, ItemBatch):
    def __init__(self, view: View, timeline: bytes) -> None:
        ItemBatch.__init__(self, view, ReadQueries([timeline], [item_key(0)]), view.settings.timeout_s, own=True)


class _WriteProbe(_Probe, WriteBatch):
    """Its condition never holds, but it takes promises on the disks of a majority to be sure of that."""

    def __init__(self, view: View, timeline: bytes) -> None:
        request = WriteRequest(timeline, bytes((DELETE,)), [item_key(0)], [b""], _NO_VERSION)
        WriteBatch.__init__(self, view, [request], view.settings.timeout_s)


def _probe(view: View, kind: Callable[[View, bytes], _Probe], group: int) -> Script[bool]:
    """Return whether a group answers in time, or no call can need it."""
    routing = view.routing
    buckets = routing.buckets_of_storage_group(group).tolist() if group < routing.topology.storage_groups else []
    if view.closing or not (buckets or any(group in needed for needed in routing.handovers.values())):
        return True
    bucket = min(buckets, key=lambda one: len(routing.handovers.get(one, ())), default=0)  # it needs the fewest groups
    probe = kind(view, Internal.PROBE.in_bucket(bucket, routing.topology.buckets))
    probe.group = group
    try:
        yield from probe.run()
    except TimeTierError:  # of the transport; calls that are sent tell their callers more than a refusal would
        return True
    return not probe.has_timed_out


class GroupProber:
    """Runs the probes of one client, until stopped. `run`: runs a script on its transport."""

    def __init__(self, view: View, run: Callable[[Script[None]], Coroutine[Any, Any, None]]) -> None:
        self._view = view
        self._run = run
        self._tasks = TaskRunner("client")
        view.read_outages.on_doubt = partial(self._start, view.read_outages, _ReadProbe)
        view.write_outages.on_doubt = partial(self._start, view.write_outages, _WriteProbe)

    async def stop(self) -> None:
        self._view.read_outages.on_doubt = self._view.write_outages.on_doubt = None
        await self._tasks.stop()

    def _start(self, outages: Outages, kind: Callable[[View, bytes], _Probe], group: int) -> None:
        watch = outages.watch(group, partial(_probe, self._view, kind), self._view.settings.back_off_s)
        self._tasks.spawn("probe", self._run(watch))
