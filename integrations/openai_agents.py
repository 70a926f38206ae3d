"""A session of the OpenAI Agents SDK: `pip install 'timetier[openai-agents]'`."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Callable
from typing import Any

from agents import TResponseInputItem
from agents.memory import SessionSettings, await_session_mutation, coerce_session_settings, resolve_session_limit
from agents.memory import session as sdk_session

from .. import AsyncTable, Batch, Item, Table, TooLarge, Unavailable, VersionConflict
from .common import VALUE_BYTES, Bridge, owner_of

_PAGE = 1_000
_EXPIRY_PAGE = 100  # mostly the first item is enough
_BATCH_ITEMS, _BATCH_BYTES = 10_000, 256 << 20  # the limits of a table
_ATTEMPTS = 100
_PAUSE_S = 0.002  # times the number of attempts that were lost
_CALL_FIELDS = {"mcp_approval_request": "id", "mcp_approval_response": "approval_request_id"}  # in place of call_id


class TimeTierSession:
    """The history of one conversation: a timeline of `table`, with an item of JSON for each of its items.

    It costs nothing to create, and expires by the table's `idle_after`. It can be pickled if its table can.
    """

    def __init__(
        self,
        session_id: str,
        table: Table[Any] | AsyncTable[Any],
        *,
        session_settings: SessionSettings | dict[str, Any] | None = None,
    ) -> None:
        self.session_id = session_id
        self.session_settings: SessionSettings | None = coerce_session_settings(session_settings or {})
        self._bridge = Bridge(table)
        self._owner = owner_of(session_id)

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the newest `limit` items, oldest first. None: as many as the settings say, or all. Negative: all.

        The output of a tool whose call was cut off is left out, as models refuse it. Only a caller whose own `limit`
        makes the cut gets all it has asked for: the SDK takes fewer for the whole history, and repairs that cut itself.
        """
        most = resolve_session_limit(limit, self.session_settings)
        stored, _ = await self._bridge.wait(self._newest(None if most is None or most < 0 else most))
        items = [json.loads(item.value) for item in reversed(stored)]
        if len(items) != limit:
            items = _without_lone_outputs(items)
        if limit is None:
            _announce_window(len(items))
        return items

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append items: all or none, up to 10,000 items and 256 MiB. More are written in such batches, in order."""
        if batches := _batches(items):
            await await_session_mutation(self._bridge.wait(self._apply(batches)))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove and return the newest item, atomically."""
        return await self._pop_item_with_validation()

    _validatable_pop = pop_item  # by this `EncryptedSession` knows that no subclass has a pop of its own

    async def _pop_item_with_validation(
        self, validate: Callable[[TResponseInputItem], None] = lambda _: None
    ) -> TResponseInputItem | None:
        """`EncryptedSession` calls this, so that an item stays if `validate` raises, as it does for a wrong key."""
        return await await_session_mutation(self._bridge.wait(self._pop(validate)))

    async def clear_session(self) -> None:
        """Delete all items."""
        await await_session_mutation(self._bridge.wait(self._table.delete_timeline(self._owner)))

    async def _atomic_replace_items(self, items: list[TResponseInputItem]) -> bool:
        """The SDK's compaction calls this. On False it clears and then adds, so a failure between them loses all."""
        if self._overrides("add_items", "clear_session"):
            return False
        await await_session_mutation(self._bridge.wait(self._replace(items)))
        return True

    async def _get_compaction_snapshot(
        self, limit: int, *, prune_prefix: Callable[[TResponseInputItem], bool] | None = None
    ) -> sdk_session._CompactionSnapshot | None:
        """Return the newest items, and a way to replace the last of them: so the SDK compacts a limited history.

        `prune_prefix`: whether an item has expired. The replacement also deletes the oldest items that have.
        """
        if self._overrides("get_items", "add_items", "pop_item", "clear_session"):
            return None
        found, version = await self._bridge.wait(self._newest(limit + 1))
        stored, is_complete = found[:limit][::-1], len(found) <= limit

        async def replace_suffix(start: int, items: list[TResponseInputItem]) -> bool:
            if start >= len(stored):
                return False
            old = None if is_complete and not start else stored[start:]
            try:
                await await_session_mutation(self._bridge.wait(self._replace(items, old, version, prune_prefix)))
            except VersionConflict:
                return False
            return True

        return sdk_session._CompactionSnapshot([json.loads(item.value) for item in stored], is_complete, replace_suffix)

    def _overrides(self, *names: str) -> bool:
        """Return whether a subclass has one of these methods: it may encrypt or index what it stores."""
        return any(getattr(type(self), name) != getattr(TimeTierSession, name) for name in names)

    @property
    def _table(self) -> AsyncTable[bytes]:
        return self._bridge.table

    async def _apply(self, batches: list[Batch]) -> None:
        for batch in batches:
            await self._table.apply(self._owner, batch)

    async def _replace(
        self,
        items: list[TResponseInputItem],
        old: list[Item] | None = None,
        version: int | None = None,
        is_expired: Callable[[TResponseInputItem], bool] | None = None,
    ) -> None:
        """Put items in the place of the newest ones, `old`, or of all. Raises VersionConflict before any change."""
        first, *others = _batches(items) or [Batch()]
        expiry = await self._expiry(old[0], is_expired) if old and is_expired else Batch()
        deletions = Batch(list(expiry.operations)) if old else Batch().clear()
        for item in old or ():  # one by one, since a timeline remembers only so many deleted spans
            deletions.delete(item.timestamp, id=item.id)
        if not others and len(deletions) + len(first) <= _BATCH_ITEMS:
            await self._table.apply(self._owner, Batch(deletions.operations + first.operations), if_version=version)
            return
        since = old[0] if old else None
        if not items:
            await self._table.apply(self._owner, expiry.delete_range(since=since), if_version=version)
            return
        start = (await self._table.apply(self._owner, first, if_version=version)).appended[0]
        await self._apply([*others, expiry.delete_range(since=since, before=start)])  # once all new items are there

    async def _expiry(self, end: Item, is_expired: Callable[[TResponseInputItem], bool]) -> Batch:
        """Return the batch that deletes the oldest items before `end`, as far as they have expired."""
        has_expired = False
        async for item in self._table.iterate(self._owner, before=end, oldest_first=True, limit_per_page=_EXPIRY_PAGE):
            if not is_expired(json.loads(item.value)):
                end = item
                break
            has_expired = True
        return Batch().delete_range(before=end) if has_expired else Batch()

    async def _newest(self, limit: int | None) -> tuple[list[Item], int | None]:
        """Return the newest items, newest first, and the version that they are of."""
        items: list[Item] = []
        before = version = None
        restarts = 0
        while limit is None or len(items) < limit:
            size = _PAGE if limit is None else min(limit - len(items), _PAGE)
            page = await self._table.timeline(self._owner, limit=size, before=before)
            if items and page.version != version and not await self._is_there(items[-1]):
                if (restarts := restarts + 1) == _ATTEMPTS:
                    raise Unavailable(f"others deleted from session {self.session_id!r} during {_ATTEMPTS} reads")
                items, before = [], None
                continue
            version = page.version if before is None else version
            items += page.items
            if (before := page.next) is None:
                break
        return items, version

    async def _is_there(self, item: Item) -> bool:
        """While an item is there, neither `pop_item` nor `clear_session` has taken an older one."""
        found = await self._table.get(self._owner, item.timestamp, id=item.id)
        return found is not None and found.version == item.version

    async def _pop(self, validate: Callable[[TResponseInputItem], None]) -> TResponseInputItem | None:
        for attempt in range(_ATTEMPTS):
            items, version = await self._newest(1)
            if not items:
                return None
            popped: TResponseInputItem = json.loads(items[0].value)
            validate(popped)
            try:
                await self._table.delete(self._owner, items[0].timestamp, id=items[0].id, if_version=version)
                return popped
            except VersionConflict:
                await asyncio.sleep(random.uniform(0, _PAUSE_S * attempt))
        raise Unavailable(f"others wrote session {self.session_id!r} during {_ATTEMPTS} attempts: nothing was popped")


def _batches(items: list[TResponseInputItem]) -> list[Batch]:
    """Return the batches that append items. A bad item raises its error here, before any is written."""
    batches: list[Batch] = []
    size = 0
    for number, item in enumerate(items):
        value = json.dumps(item, separators=(",", ":")).encode()
        if len(value) > VALUE_BYTES:
            raise TooLarge(f"item {number} has {len(value)} bytes, the limit is {VALUE_BYTES}", limit=VALUE_BYTES)
        if not batches or len(batches[-1]) == _BATCH_ITEMS or size + len(value) > _BATCH_BYTES:
            batches.append(Batch())
            size = 0
        batches[-1].append(value)
        size += len(value)
    return batches


def _without_lone_outputs(items: list[Any]) -> list[Any]:
    """Leave out the outputs of tools, and the answers to requests for approval, that follow no call or request."""
    calls: set[str] = set()
    kept = []
    for item in items:
        kind = str(item.get("type")) if isinstance(item, dict) else ""
        call = item.get("call_id") or item.get(_CALL_FIELDS.get(kind)) if kind else None
        if isinstance(call, str) and call not in calls:
            if kind.endswith("_output") or kind == "mcp_approval_response":
                continue
            calls.add(call)
        kept.append(item)
    return kept


def _announce_window(length: int) -> None:
    """Tell the SDK's runner that a history may have been cut: only it can repair items that a wrapper has encrypted."""
    variable = getattr(sdk_session, "_current_history_window", None)  # not public, so a release may drop it
    if variable is not None and (window := variable.get()) is not None:
        window.limit = length
