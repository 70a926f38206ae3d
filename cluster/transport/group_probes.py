"""Probes of the storage groups that a client doubts (see `scripting/health/outages.py`).

A ping would not do: replicas may answer it although they are still starting, have disks that hang, or can't reach one
another. So a probe is a read or a write like any other, of an internal timeline that never gets an item.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from ..errors import TimeTierError
from ..keys import item_key
from ..messages import DELETE, MISPLACED, QUARANTINED
from ..scripting.effects import Script, Sleep
from ..scripting.health.outages import Outages
from ..scripting.view import View
from ..timelines.internal import Internal
from .batch import RequestBatch
from .read_requests import ReadQueries
from .reads_and_writes import ItemBatch, WriteBatch
from .write_requests import WriteRequest

_NO_VERSION = (1 << 62) + 1  # no timeline reaches it


class _Probe(RequestBatch[Any, Any]):
    """A batch that is sent although its group is down. It ends with any outcome that concerns only its timeline."""

    is_probe = True

    def retry_outcome(self, node: str, index: int, outcome: int, cause: str = "") -> None:
        if outcome in (MISPLACED, QUARANTINED):
            self.results[index] = True
        else:
            super().retry_outcome(node, index, outcome, cause)


class _ReadProbe(_Probe, ItemBatch):
    def __init__(self, view: View, timeline: bytes) -> None:
        ItemBatch.__init__(self, view, ReadQueries([timeline], [item_key(0)]), view.settings.timeout_s, own=True)


class _WriteProbe(_Probe, WriteBatch):
    """Its condition never holds, but it takes promises on the disks of a majority to be sure of that."""

    def __init__(self, view: View, timeline: bytes) -> None:
        request = WriteRequest(timeline, bytes((DELETE,)), [item_key(0)], [b""], _NO_VERSION)
        WriteBatch.__init__(self, view, [request], view.settings.timeout_s)


def _probe(view: View, outages: Outages, kind: Callable[[View, bytes], _Probe], group: int) -> Script[None]:
    """Probe a group for as long as it is doubted."""
    while group in outages.doubted and not view.closing:
        routing = view.routing
        if group >= routing.topology.storage_groups or not len(buckets := routing.buckets_of_storage_group(group)):
            break
        probe = kind(view, Internal.PROBE.in_bucket(int(buckets[0]), routing.topology.buckets))
        try:
            yield from probe.run()
        except TimeTierError:  # of the carrier; calls that are sent tell their callers more than a refusal would
            break
        if not probe.has_timed_out:
            break
        yield Sleep(view.settings.back_off_s)
    outages.answered(group)


class GroupProber:
    """Runs the probes of one client, until stopped. `run`: runs a script on its carrier."""

    def __init__(self, view: View, run: Callable[[Script[None]], Awaitable[None]]) -> None:
        self._view = view
        self._run = run
        self._tasks: dict[tuple[Outages, int], asyncio.Task[None]] = {}
        view.read_outages.on_doubt = partial(self._start, view.read_outages, _ReadProbe)
        view.write_outages.on_doubt = partial(self._start, view.write_outages, _WriteProbe)

    async def stop(self) -> None:
        self._view.read_outages.on_doubt = self._view.write_outages.on_doubt = None
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _start(self, outages: Outages, kind: Callable[[View, bytes], _Probe], group: int) -> None:
        async def keep_probing() -> None:
            while group in outages.doubted:
                await self._run(_probe(self._view, outages, kind, group))

        task = self._tasks.get((outages, group))
        if task is None or task.done():
            self._tasks[outages, group] = asyncio.get_running_loop().create_task(keep_probing())
