"""The chat of `docs/guide/http.md`, with only its ports replaced, in Chromium at a real gateway."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import timetier
import yaml
from playwright.sync_api import expect, sync_playwright
from servers.gateway import serve_gateway
from support.chromium import launch_chromium
from support.page_examples import guide_blocks
from support.waiting import TIMEOUT_S
from timetier.cluster.placement.topology import TablePolicy

pytestmark = pytest.mark.browser


@pytest.fixture
def chat(tmp_path: Path) -> Iterator[tuple[str, timetier.Table, timetier.Store]]:
    """The address that the back end prints, the table, and a client with the back end's token."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def block(language: str) -> str:
        (code,) = guide_blocks("http.md", "Build a chat in the browser", language)
        return code.replace("3000", str(port))

    tables = {"chat": TablePolicy(per_second=10**6, cold_after=10**12, window=10**12)}
    with serve_gateway(tmp_path, tables=tables, **yaml.safe_load(block("yaml"))["gateway"]) as gateway:
        for name, language in (("chat_server.py", "python"), ("chat.html", "html")):
            (tmp_path / name).write_text(block(language).replace("http://127.0.0.1:8271", gateway.url))
        token = gateway.new_token(tables=("chat",), verbs=("read", "write", "issue"))
        command, environment = [sys.executable, "chat_server.py"], os.environ | {"TIMETIER_TOKEN": token}
        with (
            timetier.connect(gateway.url, token=token) as back_end,
            subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as server,
        ):
            try:
                assert server.stdout
                yield server.stdout.readline().split()[-1], gateway.tiers.table("chat"), back_end
            finally:
                server.kill()


def test_two_users_see_messages_and_deletions_and_get_a_new_token(
    chat: tuple[str, timetier.Table, timetier.Store],
) -> None:
    url, table, back_end = chat
    old = table.append("lobby", b'{"author": "eve", "text": "<b>old</b>"}')
    table.append("lobby", b'{"author": "eve"}')
    with sync_playwright() as playwright, closing(launch_chromium(playwright)) as browser:
        ann, bob = browser.new_page(), browser.new_page()

        def both_show(*rows: str) -> None:
            for page in (ann, bob):
                expect(page.locator("li")).to_have_text(rows, timeout=1_000 * TIMEOUT_S)

        for page, name in ((ann, "ann"), (bob, "bob")):
            page.set_default_timeout(1_000 * TIMEOUT_S)
            page.goto(url.replace("ann", name))
        both_show("eve: <b>old</b>")

        with ann.expect_request(lambda request: "/watch?" in request.url):
            back_end.revoke_subject("ann")
        ann.fill("input", "hello")
        ann.press("input", "Enter")
        both_show("eve: <b>old</b>", "ann: hello")

        table.delete("lobby", old.timestamp, id=old.id)
        both_show("ann: hello")
