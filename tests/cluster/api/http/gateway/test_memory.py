"""A gateway's real memory, as the kernel reports it, while fast, slow and stalled clients ask for more than fits."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from programs import lone_gateway
from support.waiting import TIMEOUT_S, wait_for
from timetier.benchmarks.harness.nodes import NodeProcesses, open_store, with_one_replica
from timetier.cluster.api.http.gateway.limits import MEMORY_FACTOR
from timetier.cluster.api.http.gateway.routes import ROUTES
from timetier.cluster.base.support.open_files import allowed_connections
from timetier.cluster.model.config.model import ClientConfig, Config, GatewayConfig, TableConfig

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

MIB = 1 << 20
QUEUED_MB = 64
WORKING_MB = 64  # for the messages of nodes, and for what is being encoded
CONFIG = with_one_replica(
    Config(
        buckets=64,
        tables={"t": TableConfig()},
        client=ClientConfig(timeout_s=TIMEOUT_S),
        gateway=GatewayConfig(port=0, max_queued_mb=QUEUED_MB),
    )
)
TEXT = b"x" * MIB
FAST, SLOW, STALLED = range(3)


class Load(NamedTuple):
    """What each of so many `clients` sends. In `owner` and `query`, `#` is its number. `news`: values for streams."""

    route: str
    owner: str = "full"
    query: str = ""
    body: Any = b""
    clients: int = 150
    news: tuple[bytes, ...] = ()


def owners(name: str) -> dict[str, Any]:
    return {"owners": [{"owner": name}]}


def batch(field: str, count: int, **fields: str) -> bytes:
    return json.dumps({field: [{**fields, "timestamp": str(at), "value": "x" * MIB} for at in range(count)]}).encode()


KEYS = {"keys": [{"owner": "full", "timestamp": str(at)} for at in range(4)]}
MANY_KEYS = {"keys": [{"owner": "o" * 250, "timestamp": str(at)} for at in range(10_000)]}
LOADS = {
    "item": Load("getItem", clients=600),
    "large item": Load("getItem", "large", clients=60),
    "page": Load("getPage"),
    "escaped page": Load("getPage", "zeros"),
    "page as JSON": Load("getPage", query="values=json"),
    "large page": Load("getPage", "large", clients=60),
    "span": Load("getPage", query="oldest_first=true"),
    "feed": Load("getFeed", query="owner=full"),
    "posted feed": Load("postFeed", body=owners("full")),
    "items": Load("getMany", body=KEYS),
    "pages": Load("getPages", body=owners("full")),
    "bounded pages": Load("getPages", body={"owners": [{"owner": "full", "since": "0"}]}),
    "aggregate": Load("aggregate", body=owners("full") | {"fields": ["n"], "bad_values": "return"}),
    "pop": Load("popItem", "pop#", clients=90),
    "fan-out": Load("getWatch", query="owner=a", owner="a", clients=600, news=(TEXT,)),
    "large fan-out": Load("postWatch", body=owners("b"), owner="b", news=(TEXT * 8,)),
    "many changes": Load("getWatch", query="owner=c", owner="c", news=(b"x" * 500,) * 2_000),
    "replay": Load("getWatch", query="owner=full&after=0"),
    "restart": Load("getWatch", query="owner=full&after=0@none", clients=24),
    "put": Load("putItem", "new", body=TEXT, clients=600),
    "large append": Load("appendItem", "new", body=TEXT * 2, clients=45),
    "puts": Load("putMany", body=lambda: batch("items", 4, owner="new")),
    "long puts": Load("putMany", body=lambda: batch("items", 33, owner="new"), clients=18),
    "appends": Load("appendMany", body=lambda: batch("items", 4, owner="new")),
    "batch": Load("applyBatch", "new", body=lambda: batch("operations", 4, op="put")),
    "deletions": Load("deleteMany", body=MANY_KEYS),
}
# All other routes have short bodies and results. What they can fill are the buffers of connections.
SHORT = [route for route in ROUTES if route.name not in {load.route for load in LOADS.values()}]


class Site:
    def __init__(self, folder: Path, pid: int, line: str) -> None:
        self.folder, self._proc = folder, Path(f"/proc/{pid}")
        self.port, *self.tokens = line.split()
        self._at_rest = self._memory_mb("VmRSS")

    def _memory_mb(self, field: str) -> int:
        return int((self._proc / "status").read_text().partition(f"{field}:")[2].split()[0]) >> 10

    @contextlib.contextmanager
    def within_its_bound(self, what: str, connections: int) -> Iterator[None]:
        """The manual's bound, with less for its fixed part. What earlier tests have left behind counts, too."""
        (self._proc / "clear_refs").write_text("5")  # resets the peak
        before = self._memory_mb("VmRSS")
        yield
        peak = self._memory_mb("VmHWM")
        print(f"{what}: grew by {peak - before} MiB, to {peak - self._at_rest} MiB more than at rest")
        assert peak - self._at_rest < WORKING_MB + MEMORY_FACTOR * QUEUED_MB + connections // 8

    def head(self, load: Load, number: int, length: int, more: str = "") -> bytes:
        (route,) = [one for one in ROUTES if one.name == load.route]
        owner = load.owner.replace("#", str(number))
        path = route.path.format(table="t", owner=owner, timestamp=0, link="x", group="g")
        more += 'If-Match: "99"\r\n' * route.writes  # such a write goes all the way, but spares the disk
        token = self.tokens[number % len(self.tokens)]
        headers = f"Host: t\r\nAuthorization: Bearer {token}\r\nConnection: close\r\nContent-Length: {length}\r\n"
        return f"{route.method} /v1{path}?{load.query} HTTP/1.1\r\n{headers}{more}\r\n".encode()

    async def put(self, *batches: list[tuple[str, int, bytes]]) -> None:
        async with open_store(self.folder, CONFIG) as store:
            for items in batches:
                await store.table("t").put_many(items)


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    allowed_connections(3_000)
    with tempfile.TemporaryDirectory() as folder, NodeProcesses(Path(folder), CONFIG, tiers=("storage", "cache")):
        command = [sys.executable, lone_gateway.__file__, folder, CONFIG.to_json()]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            found = Site(Path(folder), process.pid, process.stdout.readline())
            items = [*[("full", at, TEXT) for at in range(4)], ("zeros", 0, bytes(MIB)), ("large", 0, TEXT * 8)]
            asyncio.run(found.put(items, *[[(f"pop{at}", 0, bytes(MIB))] for at in range(LOADS["pop"].clients)]))
            yield found


class Crowd:
    """Fast, slow and stalled clients. The slow and stalled clients hold their memory until the fast clients finish."""

    def __init__(self, site: Site, load: Load) -> None:
        self._site, self._load = site, load
        body = load.body() if callable(load.body) else load.body
        self._body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.has_long_bodies = len(self._body) >= MIB
        self.statuses: Counter[int] = Counter()
        self.complete = 0  # streams that have got a whole version

    async def run(self) -> None:
        load = self._load
        clients = [asyncio.create_task(self._client(number, number % 3)) for number in range(load.clients)]
        if load.news:
            await wait_for(lambda: self.statuses.total() == load.clients)
            await self._site.put([(load.owner, at, value) for at, value in enumerate(load.news)])
        await asyncio.wait_for(asyncio.gather(*clients[FAST::3]), TIMEOUT_S)
        if not self.has_long_bodies:  # on a busy machine all fast ones may be refused before the first other is served
            await wait_for(lambda: self.statuses[200] or self.statuses.total() == load.clients)

    async def _client(self, number: int, speed: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._site.port)
        try:
            with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
                writer.write(self._site.head(self._load, number, len(self._body)))
                await self._send(writer, speed if self.has_long_bodies else FAST)
                status = int((await reader.readuntil(b"\r\n\r\n")).split()[1])
                self.statuses[status] += 1
                await self._read(reader, speed)
        finally:
            writer.transport.abort()

    async def _send(self, writer: asyncio.StreamWriter, speed: int) -> None:
        body = memoryview(self._body)[: -1 if speed == STALLED else None]
        for at in range(0, len(body), MIB // 4):
            writer.write(body[at : at + MIB // 4])
            await writer.drain()
            await asyncio.sleep(0.05 * (speed == SLOW))

    async def _read(self, reader: asyncio.StreamReader, speed: int) -> None:
        if speed == STALLED:
            await asyncio.Event().wait()
        is_stream, has_last, data = "Watch" in self._load.route, False, b""
        while piece := await reader.read(MIB):
            if is_stream:
                data = data[-20:] + piece
                has_last = has_last or b'"is_last":true' in data
                if has_last and b"\n\n" in data[-20:]:
                    self.complete += speed == FAST
                    return
            await asyncio.sleep(0.05 * (speed == SLOW))


@pytest.mark.full
@pytest.mark.parametrize("name", LOADS)
def test_memory_stays_within_the_bound(site: Site, name: str) -> None:
    load = LOADS[name]
    crowd = Crowd(site, load)
    with site.within_its_bound(name, load.clients):
        asyncio.run(crowd.run())
        print(dict(crowd.statuses), end=" ")
    assert crowd.statuses.keys() <= {200, 408, 412, 429, 503} and crowd.statuses.total()
    assert crowd.statuses[200] or crowd.has_long_bodies, "only bodies may all have to give way"
    assert not load.news or crowd.complete == load.clients // 3, "no fast viewer pays for the others"


@pytest.mark.full
def test_long_headers_and_unread_bodies_of_all_other_routes_are_bounded(site: Site) -> None:
    padding, count = f"Padding: {'x' * 15_000}\r\n" * 4, 2_400

    async def main() -> None:
        with contextlib.ExitStack() as stack:
            for number in range(count):
                _, writer = await asyncio.open_connection("127.0.0.1", site.port)
                stack.callback(writer.transport.abort)
                head = site.head(Load(SHORT[number % len(SHORT)].name, "nobody"), number, MIB, padding)
                writer.write(head + TEXT[:100_000] if number % 7 else head[:-2])
            newcomer = Crowd(site, Load("getToken", clients=1))
            await newcomer.run()
            assert newcomer.statuses == {200: 1}

    with site.within_its_bound("headers", count):  # on a busy machine all of them are open at once
        asyncio.run(main())
