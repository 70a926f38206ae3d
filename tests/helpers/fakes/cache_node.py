"""A real cache node in front of a model of replicas and cold nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from timetier.cluster.model.messages import Message
from timetier.cluster.nodes.cache.service import CacheService

from fakes.memory_network import MemoryNetwork
from fakes.storage_model import ModelGroup, topology


class ModelNode:
    """A `CacheService` on a network with the nodes of `world`. `messages`: what it has sent them."""

    def __init__(self, seed: int = 1, *, groups: int = 1, **options: Any) -> None:
        self.world = ModelGroup(seed)
        self.network = MemoryNetwork()
        self.messages: list[Message] = []
        for replica in self.world.replicas:
            self.network.register(replica.name, self._handler(partial(self.world.answer, replica)))
        for node in self.world.cold:
            self.network.register(node.name, self._handler(partial(self.world.cold_answer, node)))
        options = {"budget_bytes": 1 << 20, "page_items": 8, "clock": asyncio.get_running_loop().time, **options}
        self.service = CacheService("cache-0-0", 0, topology(groups=groups), self.network.transport("cache"), **options)

    def _handler(self, answer: Callable[[Message], Message]) -> Callable[[Message], Awaitable[Message]]:
        async def handle(message: Message) -> Message:
            self.messages.append(message)
            return answer(message)

        return handle

    def sent(self, kind: type[Message]) -> list[Any]:
        return [message for message in self.messages if isinstance(message, kind)]
