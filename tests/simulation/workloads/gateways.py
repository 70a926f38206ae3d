"""A client whose writes have idempotency keys, and are repeated through another store, as through two gateways."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

from timetier.cluster.access.requests.keyed_writes import IdempotencyKey
from timetier.cluster.errors import Expired, ItemExists, KeyReused, OutcomeUnknown, VersionConflict, WriteManyError

WRITES = {"put", "put_many", "append", "append_many", "delete", "delete_timeline", "delete_range", "apply", "pop"}


class _KeyOfOtherBytes(IdempotencyKey):
    """Gives each attempt an id of its own, as a value with a set does, so that they have only their alias in common."""

    attempt = 0

    def request_id_for(self, content: Any) -> bytes:
        return super().request_id_for(content if content[0] == "call" else (content, self.attempt))

    def _last_ids(self, requests: Any, topology: Any) -> list[bytes]:
        return [tag[:-1] + bytes((self.attempt,)) for tag in super()._last_ids(requests, topology)]


class TwoGateways:
    """Stands for a store and for its table. Each write has two more attempts: one beside it, and one long after it.

    `report`: takes a violated rule and its description. `reuses_keys`: a key that has got an answer also comes back
    with other content, and with a version that has passed.
    """

    def __init__(
        self, stores: Sequence[Any], random: Random, report: Callable[[str, str], None], *, reuses_keys: bool = False
    ) -> None:
        self._reuses_keys = reuses_keys
        self._stores = stores
        self._random = random
        self._report = report
        self._tables: list[Any] = []
        self._has_failed = False
        self._attempts: list[asyncio.Task[None]] = []

    def table(self, name: str) -> TwoGateways:
        self._tables = [store.table(name) for store in self._stores]
        return self

    def __getattr__(self, name: str) -> Any:
        return partial(self._write, name) if name in WRITES else getattr(self._tables[0], name)

    @property
    def uses_keys(self) -> bool:
        """Whether the next write has a key. Many unknown outcomes would make a history too hard to check."""
        return not self._has_failed

    async def _write(self, name: str, *arguments: Any, **options: Any) -> Any:
        random = self._random
        first, second = random.sample(self._tables, 2)
        if not self.uses_keys:
            return await getattr(first, name)(*arguments, **options)
        key, answers, numbers = random.randbytes(8), set[str](), count()

        async def attempt(table: Any, **changes: Any) -> Any:
            once = key.hex() if key[0] % 3 else _KeyOfOtherBytes(key.hex()).with_(digest=key, attempt=next(numbers))
            try:
                answer = await getattr(table, name)(*arguments, **options | changes, idempotency_key=once)
            except (ItemExists, KeyReused, VersionConflict) as error:
                self._compare(name, answers, type(error).__name__)
                raise
            self._compare(name, answers, repr(answer))
            return answer

        beside = self._start(0.0, partial(attempt, first))
        await asyncio.sleep(random.choice([0.0, 0.001, 0.005, 0.03, 0.2]))
        if random.random() < 0.3:
            beside.cancel()
        try:
            return await attempt(second)
        except (OutcomeUnknown, WriteManyError):
            self._has_failed = True
            raise
        finally:
            if answers:
                self._start(random.choice([0.1, 0.5, 1.0, 2.0, 4.0]), partial(attempt, first))
            if self._reuses_keys and answers and VersionConflict.__name__ not in answers:
                is_many = name.endswith("_many")
                owner = arguments[0][0][0] if is_many else arguments[0]
                self._start(random.choice([0.0, 0.1, 1.0]), partial(self._reuse, first, owner, key.hex()))
                if not (is_many or name == "pop" or options.get("if_absent")):
                    self._start(random.choice([0.0, 0.1, 1.0]), partial(attempt, first, if_version=0))

    async def _reuse(self, table: Any, owner: str, key: str) -> None:
        with suppress(KeyReused):
            version = await table.delete(owner, 0, id=b"no call has this item", idempotency_key=key)
            self._report("a key writes once", f"other content under a key of {owner} got the version {version}")

    def _start(self, delay_s: float, attempt: Callable[[], Awaitable[Any]]) -> asyncio.Task[None]:
        async def run() -> None:
            await asyncio.sleep(delay_s)
            with suppress(Expired, ItemExists, KeyReused, VersionConflict, OutcomeUnknown, WriteManyError):
                await attempt()

        self._attempts.append(asyncio.ensure_future(run()))
        return self._attempts[-1]

    def _compare(self, name: str, answers: set[str], answer: str) -> None:
        answers.add(answer)
        if len(answers) > 1:
            self._report("one key, one answer", f"attempts of one {name} got {' and '.join(sorted(answers))}")
