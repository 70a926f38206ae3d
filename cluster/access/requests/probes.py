"""Background probes of suspected nodes, so that no user request has to wait for a node that is down."""

from __future__ import annotations

import asyncio
import contextlib

from ...errors import TimeTierError
from ...infra.scripting.view import View
from ...infra.transports.base import CallError, Transport
from ...model.messages import Message


class Prober:
    """Probes the suspected nodes of one client, each when it is due, until stopped."""

    def __init__(self, view: View, transport: Transport) -> None:
        self._view = view
        self._transport = transport
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._suspicion = view.suspicion
        self._suspicion.probed, self._suspicion.on_suspect = True, self._wake

    async def stop(self) -> None:
        """Stop the background task. From then on suspicions expire."""
        self._suspicion.probed, self._suspicion.on_suspect = False, lambda: None
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _wake(self) -> None:
        self._changed.set()
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._probe_all())

    async def _probe_all(self) -> None:
        """Probe until no node is suspected. Each node has its own task, since a probe may be slow."""
        running: dict[str, asyncio.Task[None]] = {}
        try:
            while (due_at := self._suspicion.next_due()) is not None:
                self._changed.clear()
                for node, message in self._suspicion.due():
                    if node not in running:
                        running[node] = task = asyncio.create_task(self._probe(node, message))
                        task.add_done_callback(lambda _: self._changed.set())
                pause_s = max(0.0, (self._suspicion.next_due() or due_at) - self._view.now())
                # Not `wait_for`: in Python 3.11 it may swallow a cancellation that comes with its result.
                with contextlib.suppress(TimeoutError):  # then a node is due
                    async with asyncio.timeout(pause_s):
                        await self._changed.wait()
                running = {node: task for node, task in running.items() if not task.done()}
        finally:
            for task in running.values():
                task.cancel()

    async def _probe(self, node: str, message: Message) -> None:
        try:
            await self._transport.call(node, message, self._view.settings.attempt_timeout_s)
        except (CallError, TimeTierError):
            self._suspicion.suspect(node)
        else:
            self._suspicion.trust(node)
