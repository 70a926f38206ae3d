"""An `EventSource` in a real browser, at a gateway whose process is killed."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import cast

import pytest
from playwright.sync_api import sync_playwright
from support.chromium import launch_chromium
from timetier import AsyncStore, connect
from timetier.actors.client.connection import connect_async
from timetier.actors.control.gateways import start_gateways
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.cluster.config.model import Config, GatewayConfig
from timetier.cluster.config.tables import TableConfig
from timetier.cluster.gateway.rights import Rights
from timetier.cluster.gateway.tokens import create_token, revoke_token

pytestmark = pytest.mark.browser

NAMESPACE = "test-event-source"
OWNERS = ("alice", "bob", "carol")
NOW_US = 1_700_000_000_000_000

LISTEN = """(url) => {
  window.seen = [];
  window.starts = 0;
  window.source = new EventSource(url);
  source.addEventListener("start", () => starts++);
  source.onmessage = (event) => seen.push(...JSON.parse(event.data).map((one) => [one.owner, one.value]));
}"""


@pytest.fixture
def origin(tmp_path: Path) -> Iterator[str]:
    """Another server than the gateway, with an empty page."""
    (tmp_path / "site").mkdir()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path / "site")) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{site.server_port}"
        site.shutdown()


@pytest.fixture
def token(ray_session: None, tmp_path: Path, origin: str) -> Iterator[str]:
    """A cluster, and a token that may read."""

    async def create() -> str:
        async with await connect_async(namespace=NAMESPACE) as store:
            return await create_token(store, Rights(name="page", tables=("posts",), verbs=("read",)))

    gateway = GatewayConfig(port=0, cors_origins=[origin])
    config = Config(namespace=NAMESPACE, data_dir=tmp_path / "data", buckets=64, default_table=TableConfig())
    start_cluster(config.model_copy(update={"gateway": gateway}))
    try:
        yield asyncio.run(create())
    finally:
        stop_cluster(NAMESPACE)


def test_an_event_source_goes_on_after_its_gateway_was_killed(token: str, origin: str) -> None:
    (gateway,) = start_gateways(NAMESPACE)
    written: list[list[str]] = []
    with connect(namespace=NAMESPACE) as store, sync_playwright() as playwright:
        table = store.table("posts")

        def write(owners: tuple[str, ...], versions: int) -> None:
            for _ in range(versions):  # each of three changes
                times = range(len(written), len(written) + 3)
                items = [(owner, at, f"{at}\n\nid: 0") for at in times for owner in owners]
                table.put_many([(owner, NOW_US + at, value.encode()) for owner, at, value in items])
                written.extend([owner, value] for owner, _, value in items)

        table.put("carol", NOW_US - 1, b"before the stream")
        with closing(launch_chromium(playwright)) as browser:
            page = browser.new_page()
            page.set_default_timeout(300_000.0)
            page.goto(origin)
            query = "&".join(f"owner={owner}" for owner in OWNERS)
            page.evaluate(LISTEN, f"{gateway['url']}/v1/tables/posts/watch?{query}&access_token={token}")
            page.wait_for_function("starts >= 1")
            write(OWNERS[:2], 5)  # carol's first change comes while the gateway is dead
            page.wait_for_function("seen.length > 0")
            write(OWNERS[:2], 5)
            os.kill(gateway["pid"], signal.SIGKILL)
            write(OWNERS, 10)
            page.wait_for_function("starts >= 2")
            write(OWNERS, 5)
            page.wait_for_function(f"seen.length >= {len(written)}")
            store.run(revoke_token(cast(AsyncStore, table.asynchronous.store), "page"))
            page.wait_for_function("source.readyState === EventSource.CLOSED")
            seen = page.evaluate("seen")
    for owner in OWNERS:
        assert [one for one in seen if one[0] == owner] == [one for one in written if one[0] == owner]
