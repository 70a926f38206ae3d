"""An application that writes and checks until its input is closed: `python checked_load.py NAME URL TOKEN`.

It uses the client of whichever release runs it: by sockets, by Ray calls, through the gateway at URL,
and with a new connection each time. Each way writes, reads and watches a timeline of its own.

For each line of input it waits until all ways have made progress, and prints its report as JSON.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import sys
import time
from collections.abc import Awaitable
from typing import Any

import timetier
from timetier.actors.client.connection import connect_async

WAYS = ("direct", "ray", "http", "connect")
PAUSE_S = 0.4  # the machine also has to start nodes
LONGEST_PAUSE_S = 1.2  # on a slow machine, where each restart lasts that much longer
PAUSE_IN_ROUNDS = 25
WATCH_S = 120.0


class Load:
    def __init__(self, name: str, url: str, token: str) -> None:
        self._name, self._url, self._token = name, url, token
        self._rounds = dict.fromkeys(WAYS, 0)
        self._slowest_s = dict.fromkeys((*WAYS, "watch"), 0.0)
        self._calls = 0
        self._failed: list[str] = []
        self._is_ending = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for way in WAYS:
                tasks.create_task(self._work(way))
            while await asyncio.to_thread(sys.stdin.readline):
                for way, before in list(self._rounds.items()):
                    while True:
                        await asyncio.sleep(0.02)
                        if self._rounds[way] > before + 1:
                            break
                self._report()
            self._is_ending = True
        self._report()

    def _report(self) -> None:
        found = {"calls": self._calls, "failed": self._failed, "slowest_s": self._slowest_s}
        print(json.dumps({"version": timetier.__version__, **found}), flush=True)

    async def _connect(self, way: str) -> Any:
        if way == "http":
            return await timetier.connect_async(self._url, token=self._token)
        parameter = "carrier" if "carrier" in inspect.signature(connect_async).parameters else "transport"  # as in 0.9
        options: dict[str, Any] = {parameter: "ray" if way == "ray" else "direct"}
        return await connect_async(**options)

    async def _call(self, way: str, call: Awaitable[Any]) -> Any:
        began = time.monotonic()
        try:
            return await call
        finally:
            self._calls += 1
            self._slowest_s[way] = max(self._slowest_s[way], round(time.monotonic() - began, 2))

    async def _work(self, way: str) -> None:
        owner = f"{self._name}-{way}"
        async with await self._connect(way) as store, store.table("moments").watch(owner, after=0) as changes:
            table = store.table("moments")
            while not self._is_ending:
                at, began = self._rounds[way] + 1, time.monotonic()
                try:
                    if way == "connect":
                        async with await self._call(way, self._connect(way)) as fresh:
                            await self._write_and_read(way, fresh.table("moments"), owner, at)
                    else:
                        await self._write_and_read(way, table, owner, at)
                    await self._call("watch", asyncio.wait_for(anext(changes), WATCH_S))
                except Exception as error:
                    self._failed.append(f"{owner} {at}: {error!r}")
                self._rounds[way] = at
                await asyncio.sleep(min(max(PAUSE_S, PAUSE_IN_ROUNDS * (time.monotonic() - began)), LONGEST_PAUSE_S))
            written = range(1, self._rounds[way] + 1)
            items = await table.get_many([(owner, at) for at in written])
            if [item and item.value for item in items] != [b"%d" % at for at in written]:
                self._failed.append(f"{owner}: items are lost")

    async def _write_and_read(self, way: str, table: Any, owner: str, at: int) -> None:
        await self._call(way, table.put(owner, at, b"%d" % at))
        page = await self._call(way, table.timeline(owner, limit=3))
        assert [item.value for item in page.items] == [b"%d" % one for one in range(at, 0, -1)[:3]], page


if __name__ == "__main__":
    asyncio.run(Load(*sys.argv[1:]).run())
