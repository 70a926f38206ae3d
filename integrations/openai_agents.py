"""A session of the OpenAI Agents SDK: `pip install 'timetier[openai-agents]'`."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any

from agents import TResponseInputItem
from agents.memory import SessionSettings, await_session_mutation, coerce_session_settings, resolve_session_limit

from .. import AsyncTable, Batch, Item, Table, Unavailable, VersionConflict
from .common import Bridge, owner_of

_PAGE = 1_000
_ATTEMPTS = 100
_PAUSE_S = 0.002  # times the number of attempts that were lost


class TimeTierSession:
    """The history of one conversation: a timeline of `table`, with an item of JSON for each of its items.

    It costs nothing to create, and expires by the table's `idle_after`.
    """

    def __init__(
        self,
        session_id: str,
        table: Table[Any] | AsyncTable[Any],
        *,
        session_settings: SessionSettings | dict[str, Any] | None = None,
    ) -> None:
        self.session_id = session_id
        self.session_settings = None if session_settings is None else coerce_session_settings(session_settings)
        self._bridge = Bridge(table)
        self._values = self._bridge.values
        self._owner = owner_of(session_id)

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the newest `limit` items, oldest first. None: as many as the settings say, or all."""
        items, _ = await self._bridge.wait(self._newest(resolve_session_limit(limit, self.session_settings)))
        return [json.loads(item.value) for item in reversed(items)]

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append items, all or none."""
        batch = Batch()
        for item in items:
            batch.append(json.dumps(item, separators=(",", ":")).encode())
        if items:
            await await_session_mutation(self._bridge.wait(self._values.apply(self._owner, batch)))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove and return the newest item, atomically."""
        item = await await_session_mutation(self._bridge.wait(self._pop()))
        return None if item is None else json.loads(item.value)

    async def clear_session(self) -> None:
        """Delete all items."""
        await await_session_mutation(self._bridge.wait(self._values.delete_timeline(self._owner)))

    async def _newest(self, limit: int | None) -> tuple[list[Item], int | None]:
        """Return the newest items, newest first, and the version that they are of."""
        items: list[Item] = []
        before = version = None
        restarts = 0
        while limit is None or len(items) < limit:
            size = _PAGE if limit is None else min(limit - len(items), _PAGE)
            page = await self._values.timeline(self._owner, limit=size, before=before)
            if items and page.version != version and not await self._is_there(items[-1]):
                if (restarts := restarts + 1) == _ATTEMPTS:
                    raise Unavailable(f"others deleted from session {self.session_id!r} during {_ATTEMPTS} reads")
                items, before = [], None
                continue
            version = version if items else page.version
            items += page.items
            if (before := page.next) is None:
                break
        return items, version

    async def _is_there(self, item: Item) -> bool:
        """While an item is there, neither `pop_item` nor `clear_session` has taken an older one."""
        found = await self._values.table.get(self._owner, item.timestamp, id=item.id)
        return found is not None and found.version == item.version

    async def _pop(self) -> Item | None:
        for attempt in range(_ATTEMPTS):
            items, version = await self._newest(1)
            if not items:
                return None
            try:
                await self._values.delete(self._owner, items[0].timestamp, id=items[0].id, if_version=version)
                return items[0]
            except VersionConflict:
                await asyncio.sleep(random.uniform(0, _PAUSE_S * attempt))
        raise Unavailable(f"others wrote session {self.session_id!r} during {_ATTEMPTS} attempts: nothing was popped")
