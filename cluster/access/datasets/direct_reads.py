"""Reads ranges of cold files straight from their object store, for as long as this process can.

A reader may lack the client library, credentials, or a route to the store; the cold nodes have all three. So the first
request is a *trial*, which readers wait for only briefly: without credentials a client searches for seconds. A trial
that is merely slow goes on, and reads are direct once it has succeeded. After a failure the store is left alone for a
minute.

The client is that of the nodes, so credentials and errors follow the same rules. It does not survive a fork.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable

from ...base.support.per_process import this_process
from ...errors import InvalidRequest, TimeTierError
from ...infra.object_stores.cloud import open_store
from ...infra.object_stores.store import NoSuchKey, ObjectStore
from ...model.placement.cold_placement import ObjectPrefix

TRIAL_WAIT_S = 1.0
REST_S = 60.0

OpenStore = Callable[[str, str, str], ObjectStore]  # URL, endpoint, region

logger = logging.getLogger(__name__)

_client_in: int | None = None  # the process that has imported the client: a child lacks its threads


def _note_client() -> None:
    global _client_in
    if _client_in is None and "obstore" in sys.modules:
        _client_in = this_process()


os.register_at_fork(before=_note_client)  # the application may use it too


class DirectReads:
    """The direct reads of one reader under one prefix. Create it outside of the event loop: it imports the client."""

    def __init__(self, prefix: ObjectPrefix, opener: OpenStore = open_store) -> None:
        self._url = prefix.url
        self._store: ObjectStore | None = None
        self._works = False
        self._trial: asyncio.Task[bytes | None] | None = None  # under way
        self._trial_began_s = 0.0
        self._rests_until_s = float("-inf")
        try:
            if _client_in not in (None, this_process()):
                raise InvalidRequest("this process was forked from one that uses obstore")
            self._store = opener(prefix.url, prefix.endpoint, prefix.region)
            _note_client()
        except TimeTierError as error:
            self._note(error.message)

    async def get(self, key: str, offset: int, length: int) -> bytes | None:
        """Return a range of an object, unverified; None if the cold nodes have to be asked."""
        now = asyncio.get_running_loop().time
        if self._store is None or now() < self._rests_until_s:
            return None
        if not self._works:
            trial, is_own = self._trial, self._trial is None
            if trial is None:
                trial = self._trial = asyncio.create_task(self._get(self._store, key, offset, length))
                trial.add_done_callback(self._end_trial)
                self._trial_began_s = now()
            await asyncio.wait([trial], timeout=max(0.0, self._trial_began_s + TRIAL_WAIT_S - now()))
            if is_own and trial.done():
                return trial.result()
            if is_own or not self._works:
                return None
        return await self._get(self._store, key, offset, length)

    def _end_trial(self, _: object) -> None:
        self._trial = None

    async def _get(self, store: ObjectStore, key: str, offset: int, length: int) -> bytes | None:
        try:
            part = await store.get(key, offset, length)
        except (NoSuchKey, TimeTierError) as error:
            # A missing key too: on this machine the endpoint may name another server. The nodes can tell.
            self._works, self._rests_until_s = False, asyncio.get_running_loop().time() + REST_S
            self._note(error.message if isinstance(error, TimeTierError) else f"it has no object {key}")
            return None
        self._works = True
        return part.data

    def _note(self, reason: str) -> None:
        logger.info("reading %s through the cold nodes: %s", self._url, reason)
