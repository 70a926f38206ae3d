"""Makes some writes twice at once under one idempotency key, as two runs of a job do. The history has them once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from timetier import AsyncTable

from .outcomes import is_transient

_SHARE = 0.2
_WRITES = ("put", "append", "apply", "delete", "pop", "write")  # how their names begin


class SometimesTwice:
    """A proxy of a table. `has_gaps`: whether an owner's timeline may get a version that the history lacks."""

    def __init__(self, table: AsyncTable, random: Random, has_gaps: Callable[[str], bool]) -> None:
        self._table = table
        self._random = random
        self._has_gaps = has_gaps

    def __getattr__(self, name: str) -> Any:
        return partial(self._write, name) if name.startswith(_WRITES) else getattr(self._table, name)

    async def _write(self, name: str, /, *arguments: Any, **options: Any) -> Any:
        call = partial(getattr(self._table, name), *arguments, **options)
        may_be_a_read = name == "pop" or "if_absent" in options  # with a key it takes a version all the same
        if self._random.random() > _SHARE or (may_be_a_read and not self._has_gaps(arguments[0])):
            return await call()
        key = self._random.randbytes(16).hex()
        both = await asyncio.gather(call(idempotency_key=key), call(idempotency_key=key), return_exceptions=True)
        answers = [one for one in both if not (isinstance(one, BaseException) and is_transient(one))] or both[:1]
        told = [type(one) if isinstance(one, BaseException) else one for one in answers]
        assert told[0] == told[-1], f"{name}{arguments} gets two answers under one key: {answers}"
        if isinstance(answers[0], BaseException):
            raise answers[0]
        return answers[0]
