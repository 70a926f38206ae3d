"""The memory of an LLM agent: messages and checkpoints of its conversations, for any agent framework.

    python examples/agent_history.py

A conversation is a timeline of messages and one of checkpoints. A checkpoint is saved only if it continues the last
one, so two workers that take up the same conversation can't both continue it.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

import timetier

Message = dict[str, Any]
"""Such as `{"role": "user", "content": "hello"}`."""


class Checkpoint(NamedTuple):
    """A saved state of an agent. `name`: identifies it within its conversation; `saved_us`: when it was saved."""

    name: str
    state: dict[str, Any]
    saved_us: int
    version: int


class AgentHistory:
    """Messages and checkpoints of any number of conversations."""

    def __init__(self, store: timetier.AsyncStore) -> None:
        self._messages = store.table("agent_messages")
        self._checkpoints = store.table("agent_checkpoints")

    async def add_messages(self, conversation: str, messages: Sequence[Message]) -> None:
        """Add messages at the end. Readers see all of them, or none."""
        await self._messages.append_many([(conversation, json.dumps(message).encode()) for message in messages])

    async def last_messages(self, conversation: str, *, limit: int = 50) -> Sequence[Message]:
        """Return the last messages, the oldest of them first: what a model gets as its context."""
        page = await self._messages.timeline(conversation, limit=limit)
        return [json.loads(item.value) for item in reversed(page.items)]

    async def put(self, conversation: str, state: dict[str, Any], *, after: Checkpoint | None) -> Checkpoint:
        """Save a state that continues the checkpoint `after`; None for the first one.

        Raises `timetier.VersionConflict` if another worker has saved one meanwhile.
        """
        version = await self._version_without_any(conversation) if after is None else after.version
        saved = await self._checkpoints.append(conversation, json.dumps(state).encode(), if_version=version)
        return Checkpoint(_name(saved.timestamp, saved.id), state, saved.timestamp, saved.version)

    async def get(self, conversation: str, name: str | None = None) -> Checkpoint | None:
        """Return the checkpoint with this name, or the last one; None if there is none."""
        if name is None:
            page = await self._checkpoints.timeline(conversation, limit=1)
            return _checkpoint(page.items[0]) if page.items else None
        timestamp, _, item_id = name.partition("-")
        item = await self._checkpoints.get(conversation, int(timestamp), id=bytes.fromhex(item_id))
        return None if item is None else _checkpoint(item)

    async def list(self, conversation: str, *, before: Checkpoint | None = None) -> AsyncIterator[Checkpoint]:
        """Iterate over the checkpoints, newest first. `before`: only over those saved before this one."""
        bound = None if before is None else before.saved_us + 1  # others may have been saved in the same microsecond
        async for item in self._checkpoints.iterate(conversation, limit_per_page=20, before=bound):
            if before is None or item.version < before.version:
                yield _checkpoint(item)

    async def delete(self, conversation: str) -> None:
        """Forget a conversation."""
        await self._messages.delete_timeline(conversation)
        await self._checkpoints.delete_timeline(conversation)

    async def _version_without_any(self, conversation: str) -> int:
        """Return the version of a timeline without checkpoints. Versions continue after a conversation is deleted."""
        page = await self._checkpoints.timeline(conversation, limit=1)
        return 0 if page.items else page.version


def _name(timestamp: int, item_id: bytes) -> str:
    return f"{timestamp}-{item_id.hex()}"


def _checkpoint(item: timetier.Item) -> Checkpoint:
    return Checkpoint(_name(item.timestamp, item.id), json.loads(item.value), item.timestamp, item.version)


# ---------------------------------------------------------------- an agent that uses it


async def work(history: AgentHistory, conversation: str, *, steps: int) -> Checkpoint:
    """Take some steps of a task, from wherever it was left. A step could call a model with the last messages."""
    last = await history.get(conversation)
    for _ in range(steps):
        done = 0 if last is None else last.state["done"]
        last = await history.put(conversation, {"done": done + 1}, after=last)
        await history.add_messages(conversation, [{"role": "assistant", "content": f"step {done + 1} is done"}])
    assert last is not None
    return last


async def main(store: timetier.AsyncStore) -> None:
    """Begin a task, lose the worker, and go on in another one."""
    history = AgentHistory(store)
    await history.add_messages("trip", [{"role": "user", "content": "plan a trip in five steps"}])
    left_at = await work(history, "trip", steps=3)
    print("the first worker ends after step", left_at.state["done"])

    reached = await work(history, "trip", steps=2)
    print("the second worker goes on to step", reached.state["done"])
    try:
        await history.put("trip", {"done": 4}, after=left_at)
        raise AssertionError("the first worker overwrote the second one")
    except timetier.VersionConflict:
        print("the first worker comes back, and learns that another one has gone on")

    print("\nthe conversation:")
    for message in await history.last_messages("trip"):
        print(f"  {message['role']}: {message['content']}")
    print("\ncheckpoints, newest first:")
    async for checkpoint in history.list("trip"):
        assert await history.get("trip", checkpoint.name) == checkpoint
        print(f"  {checkpoint.name}: {checkpoint.state}")


async def run() -> None:
    """Open a store in this process, and run the example."""
    async with await timetier.local_async() as store:
        await main(store)


if __name__ == "__main__":
    asyncio.run(run())
