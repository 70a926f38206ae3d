"""`examples/chat` in Chromium: at `timetier dev`, and behind the manual's nginx at two gateways of a cluster."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import pytest
import timetier
from playwright.sync_api import Browser, Page, sync_playwright
from servers.nginx import nginx
from servers.ports import reserve_port
from support.chromium import launch_chromium
from support.npm import copy_package, shell
from support.waiting import TIMEOUT_S, until
from timetier.actors.control.gateways import start_gateways, wait_for_gateways
from timetier.actors.runtime.local_ray import LocalRay
from timetier.actors.temporary import running_cluster
from timetier.cluster.model.config.model import GatewayConfig, load_config

pytestmark = [pytest.mark.browser, pytest.mark.full]

NAMESPACE = "test-chat"
SERVER = ["node", "dist/server.js"]

# A change that came twice would only replace its row, so rows are counted as they are added.
COUNT_ROWS = """() => {
  window.added = 0;
  new MutationObserver((records) => records.forEach((one) => (added += one.addedNodes.length)))
    .observe(document.getElementById("messages"), { childList: true });
}"""
APPEND_AS = """async ([name, value]) => {
  const { connect, json } = await import("timetier");
  const token = await (await fetch(`/token?name=${name}`, { method: "POST" })).text();
  return connect("/", { token }).table("chat", json()).append("lobby", value).then(() => "ok", (error) => error.code);
}"""


class Chat(NamedTuple):
    """`table`: through Ray, so it needs no gateway. `back_end`: a client with the token of the back end."""

    url: str
    table: timetier.Table
    back_end: timetier.Store


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("chat")
    copy_package("clients/typescript", root)
    built = copy_package("examples/chat", root)
    shell("npm ci && npm run build", built)
    return built


def create_token(folder: Path, **variables: str) -> str:
    (create,) = re.findall(r"\$\((timetier token create .*)\)", (folder / "server.ts").read_text())
    shell(f"{Path(sys.executable).parent}/{create} >token", folder, **variables)
    return (folder / "token").read_text().strip()


def first_line(stack: ExitStack, command: list[str], folder: Path, **variables: str) -> str:
    """Start a server that ends with the stack, and return what it prints first."""
    server = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=subprocess.PIPE, text=True)
    stack.enter_context(server)
    stack.callback(server.terminate)
    assert server.stdout
    return server.stdout.readline().strip()


@pytest.fixture(scope="module")
def chat(ray_session: None, local_ray: LocalRay, folder: Path) -> Iterator[Chat]:
    config = load_config(folder / "cluster.yaml").model_copy(update={"gateway": GatewayConfig(port=0, count=2)})
    with ExitStack() as stack:
        stack.enter_context(running_cluster(config, namespace=NAMESPACE))
        urls = [one["url"] for one in start_gateways(NAMESPACE)]
        token = create_token(folder, RAY_ADDRESS=local_ray.address, TIMETIER_NAMESPACE=NAMESPACE)
        back_end = first_line(
            stack, SERVER, folder, TIMETIER_URL=urls[0], TIMETIER_TOKEN=token, PUBLIC_URL="/", PORT="0"
        )
        site = f"location / {{ proxy_pass {back_end}; }}"
        port = stack.enter_context(
            nginx(folder.parent / "nginx", [int(url.rpartition(":")[2]) for url in urls], more=site)
        )
        table = stack.enter_context(timetier.connect(namespace=NAMESPACE)).table("chat")
        yield Chat(f"https://127.0.0.1:{port}", table, stack.enter_context(timetier.connect(urls[0], token=token)))


@pytest.fixture
def browser(chat: Chat) -> Iterator[Browser]:
    chat.table.delete_timeline("lobby")
    with sync_playwright() as playwright, closing(launch_chromium(playwright)) as launched:
        yield launched


def join(browser: Browser, url: str, name: str, shows: str = "#send:visible, #problem:visible") -> Page:
    """Open the chat with cookies of its own."""
    page = browser.new_page(ignore_https_errors=True)
    page.set_default_timeout(1_000 * TIMEOUT_S)
    page.goto(url)
    page.evaluate(COUNT_ROWS)
    enter(page, name, "#name")
    page.wait_for_selector(shows)
    return page


def enter(page: Page, text: str, field: str = "#text") -> None:
    page.fill(field, text)
    page.press(field, "Enter")


def shown(page: Page, count: int) -> list[tuple[str, str]]:
    """Wait for that many messages, and return the author and the text of all."""
    page.locator("#messages p").nth(count - 1).wait_for()
    authors, texts = (page.locator(f"#messages {tag}").all_text_contents() for tag in "bp")
    return list(zip(authors, texts, strict=True))


def serving_gateways() -> set[int]:
    return {one["pid"] for one in wait_for_gateways(NAMESPACE, TIMEOUT_S) if one["state"] == "serving"}


def test_a_picture_is_shown_and_a_page_is_not_run(folder: Path, tmp_path: Path) -> None:
    dev = [f"{Path(sys.executable).parent}/timetier", "dev", "--config=any.yaml", "--port=0", "--json"]
    variables = {"TIMETIER_DATA": str(tmp_path / "default"), "RAY_ADDRESS": ""}
    with ExitStack() as stack:
        port = str(reserve_port())
        (tmp_path / "any.yaml").write_text((folder / "cluster.yaml").read_text().replace("3000", port))
        gateway = json.loads(first_line(stack, dev, tmp_path, **variables))["url"]
        token = create_token(folder, **variables)
        url, unlisted = (
            first_line(stack, SERVER, folder, TIMETIER_URL=gateway, TIMETIER_TOKEN=token, PORT=one)
            for one in (port, "0")
        )
        browser = stack.enter_context(closing(launch_chromium(stack.enter_context(sync_playwright()))))
        ann, bob = join(browser, url, "ann"), join(browser, url.replace("127.0.0.1", "localhost"), "bob")
        join(browser, unlisted, "cy", shows=f"#status:has-text('gateway.cors_origins has {unlisted}')").close()

        def send(name: str, content: bytes) -> None:
            ann.set_input_files("#file", {"name": name, "mimeType": "image/png", "buffer": content})

        send("photo.png", ann.screenshot(clip={"x": 0, "y": 0, "width": 123, "height": 45}))
        assert shown(bob, 1) == [("ann", "photo.png")]
        bob.wait_for_function("document.querySelector('img').naturalWidth == 123")

        send("page.png", b"<!doctype html><title>it ran</title>")
        link = bob.wait_for_selector("img[alt='page.png'][src]", state="attached")
        assert link
        with bob.expect_download():
            link.evaluate("(image) => { location = image.src; }")
        assert bob.title() == "TimeTier chat"

        send("huge.png", bytes(5_000_001))
        assert "at most 5000000 bytes" in ann.locator("#problem:not(:empty)").inner_text()


def test_text_is_shown_as_text_and_under_its_true_author(chat: Chat, browser: Browser) -> None:
    markup = "<b>bob</b> <img src=x> &amp; ж"
    ann = join(browser, chat.url, "ann")
    enter(ann, markup)
    assert shown(ann, 1) == [("ann", markup)]
    assert ann.evaluate(APPEND_AS, ["ann", {"author": "bob", "text": "not by bob"}]) == "forbidden"
    assert ann.evaluate(APPEND_AS, ["ann", {"author": "ann", "text": None}]) == "ok"

    bob = join(browser, chat.url, "ann")
    assert bob.text_content("#problem") == "This name is taken."
    enter(bob, "bob", "#name")
    enter(bob, "good morning")
    for page in (ann, bob):
        assert shown(page, 2) == [("ann", markup), ("bob", "good morning")]
        assert page.locator("#messages i").all_text_contents() == ["unreadable message"]

    chat.table.delete_range("lobby", keep_last=1)
    ann.locator("#messages i").wait_for(state="detached")
    assert shown(ann, 1) == [("bob", "good morning")]


def test_every_message_comes_once_while_gateways_are_killed_and_a_token_ends(chat: Chat, browser: Browser) -> None:
    pages = {name: join(browser, chat.url, name) for name in ("carol", "dave")}
    sent: list[tuple[str, str]] = []

    def talk() -> None:
        for name in [*pages, "host", *pages]:
            sent.append((name, text := f"message {len(sent)}"))
            if name in pages:
                enter(pages[name], text)
            else:
                chat.table.append("lobby", json.dumps({"author": name, "text": text}).encode())

    def check() -> None:
        seen = [shown(page, len(sent)) for page in pages.values()]
        values = [json.loads(item.value) for item in chat.table.iterate("lobby", oldest_first=True)]
        stored = [(value["author"], value["text"]) for value in values]
        assert sorted(stored, key=lambda one: one[0]) == sorted(sent, key=lambda one: one[0])
        assert seen == [stored, stored]
        assert [page.evaluate("added") for page in pages.values()] == [len(sent)] * 2

    talk()
    check()

    killed = min(serving_gateways())
    talk()
    os.kill(killed, signal.SIGKILL)
    talk()
    check()

    # Both at once. They are stopped first, so that they surely die with requests under way.
    both = until(lambda: len(pids := serving_gateways() - {killed}) == 2 and pids, "Ray restarts the gateway")
    for page in pages.values():
        page.wait_for_function("!document.querySelector('#unsent li')")
    with pages["carol"].expect_response(lambda response: response.status == 502), ExitStack() as stack:
        for pid in both:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGKILL)
        talk()
    talk()
    check()

    until(lambda: len(serving_gateways() - both) == 2, "Ray restarts both")
    with pages["carol"].expect_request(lambda request: "/token?" in request.url):
        chat.back_end.revoke_subject("carol")
        talk()
    talk()
    check()
    assert [page.text_content("#problem") for page in pages.values()] == ["", ""]
