"""The token of a client: a fixed one, or the latest result of the application's function."""

from __future__ import annotations

import asyncio
import inspect
import re

from ....errors import InvalidRequest


class TokenSource:
    """Calls that find no token share one call of the function. What that raises, they raise."""

    def __init__(self, given: object, url: str) -> None:
        """Raises InvalidRequest."""
        self._function = given if callable(given) else None
        self._token = None if self._function else _checked(given, f"the gateway at {url} needs token=")
        self._fetching: asyncio.Task[str] | None = None

    @property
    def is_renewable(self) -> bool:
        return self._function is not None

    async def get(self) -> str:
        if self._token is not None:
            return self._token
        if self._fetching is None or self._fetching.done():
            self._fetching = asyncio.create_task(self._fetch())
            self._fetching.add_done_callback(lambda task: task.cancelled() or task.exception())  # if nobody waits
        return await asyncio.shield(self._fetching)

    def discard(self, refused: str) -> bool:
        """Forget a token that the gateway has refused. Return whether another one can be had."""
        if self.is_renewable and self._token == refused:
            self._token = None
        return self.is_renewable

    async def _fetch(self) -> str:
        assert self._function is not None
        found = await asyncio.to_thread(self._function)  # it usually makes a blocking request
        found = await found if inspect.isawaitable(found) else found
        self._token = _checked(found, f"the function given as token= returned a {type(found).__name__}, not a token")
        return self._token


def _checked(token: object, problem: str) -> str:
    if not isinstance(token, str) or not re.fullmatch("[!-~]+", token.strip()):
        raise InvalidRequest(f"{problem}, the text from `timetier token create`")
    return token.strip()
