"""An `EventSource` in a real browser, at a gateway whose process is killed."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright
from support.chromium import launch_chromium
from timetier import Table, connect

pytestmark = pytest.mark.browser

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


class Process:
    """A cluster and its gateways in one process. `table` writes through a gateway that the browser does not know."""

    def __init__(self, child: subprocess.Popen[str], table: Table, token: str) -> None:
        self.child, self.table, self.token = child, table, token

    def listen(self, port: int) -> int:
        assert self.child.stdin and self.child.stdout
        print(port, file=self.child.stdin, flush=True)
        return int(self.child.stdout.readline())


@contextmanager
def killed_at_the_end(folder: Path, origin: str, token_name: str) -> Iterator[Process]:
    command = [sys.executable, "-m", "programs.gateway_process", str(folder), origin, token_name]
    helpers = Path(__file__).parents[1] / "helpers"
    with subprocess.Popen(command, cwd=helpers, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout
            port, token = child.stdout.readline().split()
            with connect(f"http://127.0.0.1:{port}", token=token) as store:
                yield Process(child, store.table("t"), token)
        finally:
            child.kill()


@pytest.mark.full
def test_an_event_source_goes_on_after_its_gateway_was_killed(tmp_path: Path, origin: str) -> None:
    written: list[list[str]] = []

    def write(process: Process, owners: tuple[str, ...], versions: int) -> None:
        for _ in range(versions):  # each of three changes
            times = range(len(written), len(written) + 3)
            items = [(owner, at, f"{at}\n\nid: 0") for at in times for owner in owners]
            process.table.put_many([(owner, NOW_US + at, value.encode()) for owner, at, value in items])
            written.extend([owner, value] for owner, _, value in items)

    with sync_playwright() as playwright, closing(launch_chromium(playwright)) as browser:
        page = browser.new_page()
        page.set_default_timeout(300_000.0)
        page.goto(origin)
        with killed_at_the_end(tmp_path / "data", origin, "page") as process:
            process.table.put("carol", NOW_US - 1, b"before the stream")
            port, query = process.listen(0), "&".join(f"owner={owner}" for owner in OWNERS)
            page.evaluate(LISTEN, f"http://127.0.0.1:{port}/v1/tables/t/watch?{query}&access_token={process.token}")
            page.wait_for_function("starts >= 1")
            write(process, OWNERS[:2], 5)  # carol's first change comes while the gateway is dead
            page.wait_for_function("seen.length > 0")
            write(process, OWNERS[:2], 5)
        with killed_at_the_end(tmp_path / "data", origin, "writer") as process:
            write(process, OWNERS, 10)
            process.listen(port)
            page.wait_for_function("starts >= 2")
            write(process, OWNERS, 5)
            page.wait_for_function(f"seen.length >= {len(written)}")
            print("page", file=process.child.stdin, flush=True)  # revokes it
            page.wait_for_function("source.readyState === EventSource.CLOSED")
        seen = page.evaluate("seen")
    for owner in OWNERS:
        assert [one for one in seen if one[0] == owner] == [one for one in written if one[0] == owner]
