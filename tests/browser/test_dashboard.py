"""The dashboard of a real cluster in a real browser: Debian's package `chromium`, or the one of TIMETIER_CHROMIUM."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray
from click.testing import CliRunner
from playwright.sync_api import Browser, Locator, Page, Route, expect, sync_playwright
from support.chromium import launch_chromium
from timetier import connect
from timetier.actors.client.connection import connect_async
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.actor_calls import find_actor
from timetier.actors.router.sink_jobs import SinkOptions
from timetier.actors.web.dashboard import start_dashboard
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.jobs.backup import back_up_survivors
from timetier.jobs.commands.common import ClusterOptions
from timetier.jobs.commands.dashboard import dashboard, dashboard_place

pytestmark = [pytest.mark.browser, pytest.mark.full]  # its tests share a cluster

NAMESPACE = "test-browser"
WIDTHS = (1_200, 820, 320)
HEADINGS = {
    "Overview": "Where everything is",
    "Tiers": "Data and reads by age",
    "Memory tier": "How much the memory tier spares the others",
    "Activity": "Busiest timelines",
    "Jobs": "Backups",
    "Nodes and disks": "Nodes and disks",
    "Look up a timeline": "Look up a timeline",
}
"""One heading of each page, by the name of the page."""

NASTY = [
    "<script>alert(1)</script>",
    "\"><img src=x onerror='alert(1)'>",
    "{{ 7 * 7 }} %7B &amp; \N{RIGHT-TO-LEFT OVERRIDE}",
]
PATIENCE_MS = 300_000.0  # only ends a hanging test: nodes report every ten seconds, and pages follow as often
DAY_US = 86_400_000_000

ALL_FIT = "all => all.every(one => one.scrollWidth <= one.clientWidth)"
FAINT_TEXTS = """() => {
  const numbers = (color) => color.match(/[\\d.]+/g).map(Number);
  const linear = (part) => (part <= 10 ? part / 3294.6 : ((part / 255 + 0.055) / 1.055) ** 2.4);
  const light = ([r, g, b]) => 0.2126 * linear(r) + 0.7152 * linear(g) + 0.0722 * linear(b);
  const behind = (node) => {
    const color = numbers(getComputedStyle(node).backgroundColor);
    return color.length === 3 || color[3] === 1 || !node.parentElement ? color : behind(node.parentElement);
  };
  const faint = [];
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const [text, parent] = [texts.currentNode.data.trim(), texts.currentNode.parentElement];
    if (!text || !parent.checkVisibility()) continue;
    const [a, b] = [light(numbers(getComputedStyle(parent).color)), light(behind(parent))];
    if ((Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05) < 4.5) faint.push(text);
  }
  return faint;
}"""
"""Returns texts whose contrast is below that of WCAG 2, level AA."""


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    found = Config(
        namespace=NAMESPACE,
        data_dir=tmp_path_factory.mktemp("browser"),
        buckets=64,
        default_table=TableConfig(),
        tables={"numbered": TableConfig(timestamps="numbers")},
    )
    slow = {"storage_reads_per_s": 8}  # so that a run can be looked at
    update = {"sink": found.sink.model_copy(update=slow), "dashboard": found.dashboard.model_copy(update={"port": 0})}
    return found.model_copy(update=update)


@pytest.fixture(scope="module")
def address(ray_session: None, config: Config) -> Iterator[str]:
    """A cluster with data in all tiers; the address of its dashboard."""
    start_cluster(config)
    try:
        asyncio.run(fill())
        place: dict[str, str] = ray.get(start_dashboard(NAMESPACE).place.remote(), timeout=300)
        yield place["address"]
    finally:
        stop_cluster(NAMESPACE)


async def fill() -> None:
    """Write items of the last 200 days, and move the older ones of a table to the cold tier."""
    now_us = time.time_ns() // 1_000
    async with await connect_async(namespace=NAMESPACE) as store:
        table = store.table("moments")
        for owner in ("alice", *NASTY):
            await table.put_many([(owner, now_us - at * DAY_US, b"good morning" * 20) for at in range(200)])
        old = [(f"owner-{n}", now_us - (100 + at) * DAY_US, b"old") for n in range(60) for at in range(10)]
        await store.table("archive").put_many(old)
        policy = store.view.routing.policy("moments")
        cut_offs = chosen_cut_offs(policy, now_us, before=now_us - 30 * DAY_US, by_event_time=True)
        script = sink(
            store.view,
            [TableSink(b"moments", policy, cut_offs)],
            run="fill",
            now_us=now_us,
            settings=SinkSettings(min_block_bytes=0),
        )
        report = await drive(script, store.transport)
        assert report.rows, report.errors


@pytest.fixture(scope="module")
def browser(address: str) -> Iterator[Browser]:
    with sync_playwright() as playwright:
        found = launch_chromium(playwright)
        yield found
        found.close()


@pytest.fixture
def page(browser: Browser, address: str) -> Iterator[Page]:
    """The overview. At the end there were no messages in the console, and no requests to anywhere else."""
    problems: list[str] = []

    def check(route: Route) -> None:
        if route.request.url.startswith(address):
            route.continue_()
        else:
            problems.append(f"asks for {route.request.url}")
            route.abort()

    context = browser.new_context(base_url=address, viewport={"width": WIDTHS[0], "height": 800})
    context.route("**/*", check)
    found = context.new_page()
    found.on("console", lambda message: problems.append(message.text))
    found.on("pageerror", lambda error: problems.append(str(error)))
    found.on("dialog", lambda dialog: problems.append(dialog.message))  # a script of a user's text
    found.set_default_timeout(PATIENCE_MS)
    found.goto(dashboard_place(NAMESPACE)["login"])
    assert found.url == address
    yield found
    context.close()
    assert not problems


def click_through(page: Page) -> None:
    """Open every page by its link."""
    for name, heading in HEADINGS.items():
        page.get_by_role("navigation").get_by_role("link", name=name).click()
        expect(page.get_by_role("heading", name=heading, exact=True)).to_be_visible()


def reload_until(page: Page, found: Locator) -> None:
    """Wait for what the server will show, without waiting for the page to follow."""
    deadline = time.monotonic() + PATIENCE_MS / 1_000
    while not found.count():
        assert time.monotonic() < deadline, page.inner_text("main")
        page.wait_for_timeout(500)
        page.reload()


@pytest.mark.parametrize("width", WIDTHS)
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_every_page_is_readable_on_any_screen(page: Page, width: int, scheme: Any) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme=scheme)
    reload_until(page, page.get_by_text("apart from the disks"))
    for name, heading in HEADINGS.items():
        page.get_by_role("navigation").get_by_role("link", name=name).click()
        expect(page.get_by_role("heading", name=heading, exact=True)).to_be_visible()
        page.wait_for_load_state()  # the heading may be there before the style sheet
        assert page.evaluate("document.documentElement.scrollWidth") <= width, f"{name} scrolls sideways"
        assert width < 800 or page.locator(".wide").evaluate_all(ALL_FIT), f"a table of {name} scrolls sideways"
        assert page.evaluate(FAINT_TEXTS) == [], f"{name} has texts that are hard to read"


def test_the_data_is_shown_in_its_tiers(page: Page) -> None:
    reload_until(page, page.get_by_text("apart from the disks"))
    page.goto("tiers")
    expect(page.get_by_role("row", name=re.compile("^Cold 3 [1-9]"))).to_be_visible()
    row = page.get_by_role("row", name="3 months to 1 year")
    expect(row.get_by_role("cell").last).to_contain_text("items")
    with connect(namespace=NAMESPACE) as store:
        for _ in range(50):
            store.table("moments").timeline("alice", limit=20)
    page.goto("memory")
    reload_until(page, page.get_by_role("row", name=re.compile("cache-0-0 [1-9]")))


def test_texts_of_users_stay_text(page: Page) -> None:
    page.goto("timeline")
    for owner in NASTY:
        page.get_by_label("Table").fill("moments")
        page.get_by_label("Owner").fill(owner)
        page.get_by_role("button", name="Look up").click()
        shown = owner.replace("\N{RIGHT-TO-LEFT OVERRIDE}", "\\u202e")
        expect(page.locator("#where")).to_have_text(f"Where the items of {shown} are")
        expect(page.get_by_role("heading", name="Cold tier")).to_be_visible()
        expect(page.get_by_role("cell", name=re.compile("^good morning.*…$"))).to_have_count(10)


def test_the_busiest_timeline_the_slowest_calls_and_events_are_shown(page: Page) -> None:
    with connect(namespace=NAMESPACE) as store:
        for _ in range(300):
            store.table("moments").timeline(NASTY[0], limit=1)
    page.goto("activity")
    first = page.get_by_role("region", name="Busiest timelines").get_by_role("row").nth(1)
    reload_until(page, first.get_by_role("link", name=NASTY[0]))
    expect(page.get_by_role("region", name="Slowest calls")).to_contain_text(re.compile(r"(cache|storage)-0-\d"))
    expect(page.get_by_role("region", name="Last events")).to_contain_text(re.compile(r"\d\d:\d\d:\d\d"))
    first.get_by_role("link").click()
    expect(page.locator("#where")).to_have_text(f"Where the items of {NASTY[0]} are")
    page.goto("nodes")
    for name in ("router", "storage-0-0", "cache-0-0", "cold-0-0"):
        for words in (socket.gethostname(), "version", "0 restarts", "of a core"):
            expect(page.locator(f"#{name}")).to_contain_text(words)


def test_tiers_say_that_they_are_outdated_and_are_counted_again(page: Page) -> None:
    outdated, table = page.get_by_text("These figures are outdated"), page.get_by_role("heading", name="Table fresh")
    page.goto("tiers")
    reload_until(page, page.get_by_role("row", name="all ages"))
    with connect(namespace=NAMESPACE) as store:
        store.table("fresh").append("alice", b"x")
        page.get_by_role("button", name="Count again").click()
        expect(table).to_be_visible(timeout=PATIENCE_MS)
        store.drop_table("fresh")
    reload_until(page, outdated)
    reload_until(page, page.locator("main").filter(has_not=outdated).filter(has_not=table))  # without a click


def test_any_owner_can_be_looked_up_and_mistakes_get_hints(page: Page) -> None:
    def look_up(table: str, owner: str) -> str:
        page.get_by_label("Table").fill(table)
        page.get_by_label("Owner").fill(owner)
        with page.expect_navigation():
            page.get_by_role("button", name="Look up").click()
        return page.inner_text("main")

    with connect(namespace=NAMESPACE) as store:
        store.table("moments").append_many((owner, b"found") for owner in (b"\xff\xfe\x01", "trailing "))
        store.table("numbered").put_many(("alice", at, b"x") for at in (7, 1_750_000_000_000_000_002))
        for _ in range(1_000):
            store.table("moments").timeline(b"\xff\xfe\x01", limit=1)
    page.goto("activity")
    link = page.locator("[aria-labelledby=busiest] tbody tr").first.get_by_role("link", name="\\xff\\xfe\\x01")
    reload_until(page, link)
    link.click()
    expect(page.get_by_role("cell", name="found")).to_be_visible(timeout=PATIENCE_MS)
    page.get_by_label("in hex").check()
    assert "two digits" in look_up("moments", "fff")
    assert "found" in look_up("moments", "fffe01")
    assert "'trailing ' has items" in look_up("moments", "trailing")
    assert "did you mean 'moments'?" in look_up("momnets", "alice")
    text = look_up("numbered", "alice")
    assert "1750000000000000002" in text and "1970-" not in text and "us since" not in text


def test_a_backup_from_survivors_and_one_that_only_the_router_knows_have_rows(page: Page, tmp_path: Path) -> None:
    async def back_up() -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            await back_up_survivors(store, str(tmp_path), name="rescued")

    with ThreadPoolExecutor(1) as other_thread:  # the browser has this one's event loop
        other_thread.submit(asyncio.run, back_up()).result()
    report = {"name": "lost", "place": "s3://b?region=r", "state": "failed", "error": "why", "run": "", "took_s": 75.0}
    ray.get(find_actor("router", NAMESPACE).report_backup.remote({**report, "began_at": 60.0}))
    page.goto("jobs")
    rows = page.get_by_role("region", name="Backups").get_by_role("row")
    expect(rows.filter(has_text="/rescued")).to_contain_text("succeeded")
    reload_until(page, lost := rows.filter(has_text="s3://b/lost?region=r"))
    expect(lost).to_contain_text(re.compile("1970-01-01 00:01:00.*failed.*1 minute 15 seconds", re.DOTALL))


def test_a_new_token_logs_out_an_open_page(
    browser: Browser, address: str, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = dashboard_place(NAMESPACE)
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(old["login"])
        monkeypatch.setattr(ClusterOptions, "enter", lambda _: None)
        result = CliRunner().invoke(dashboard, ["--namespace", NAMESPACE, "--rotate-token", "--json"])
        new = json.loads(result.stdout)
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")  # instead of waiting ten seconds
        for token, words in ((old["token"], "This is not the token"), (new["token"], "Where everything is")):
            page.get_by_label("Token").fill(token, timeout=PATIENCE_MS)
            page.get_by_role("button", name="Open").click()
            expect(page.get_by_text(words)).to_be_visible()
        assert page.url == address
    assert (Path(config.data_dir) / "dashboard" / "token").read_text().strip() == new["token"]


def test_a_keyboard_is_enough(page: Page) -> None:
    def tab_to(name: str) -> None:
        for _ in range(30):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.textContent.trim() || document.activeElement.name") == name:
                return
        raise AssertionError(f"Tab does not lead to {name!r}")

    tab_to("Skip to the content")
    page.keyboard.press("Enter")
    assert page.evaluate("document.activeElement.id") == "main"
    page.reload()
    tab_to("Look up a timeline")
    page.keyboard.press("Enter")
    expect(page.get_by_label("Owner")).to_be_visible()
    tab_to("table")
    page.keyboard.type("moments")
    tab_to("owner")
    page.keyboard.type("alice")
    page.keyboard.press("Enter")
    expect(page.locator("#where")).to_have_text("Where the items of alice are")


def test_a_run_of_the_sink_can_be_followed(page: Page) -> None:
    ray.get(find_actor("router", NAMESPACE).start_sink.remote(SinkOptions(table="archive", by_event_time=True)))
    page.goto("jobs")
    reload_until(page, page.get_by_text("The sink is at work"))
    reload_until(page, page.get_by_role("progressbar"))
    click_through(page)
    page.goto("jobs")
    runs = page.get_by_role("region", name="The sink moves")
    expect(runs.get_by_text("succeeded")).to_be_visible(timeout=PATIENCE_MS)  # the page follows by itself
    expect(page.get_by_role("cell", name="600", exact=True)).to_be_visible()
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 800})
        assert page.locator(".wide").evaluate_all(ALL_FIT), width
        assert page.locator("[data-name=run]").evaluate("cell => cell.offsetWidth") > 200, width


def test_a_node_that_has_ended_is_an_alarm_until_it_works_again(page: Page, config: Config) -> None:
    reload_until(page, page.get_by_role("heading", name="7 of 7 nodes work"))
    ray.kill(find_actor("storage-0-2", NAMESPACE), no_restart=True)
    expect(page.get_by_role("heading", name="6 of 7 nodes work")).to_be_visible(timeout=PATIENCE_MS)
    assert page.title().startswith("⚠")
    expect(page.get_by_role("link", name="storage-0-2: absent")).to_be_visible()
    click_through(page)
    page.get_by_role("link", name="Overview").click()
    start_cluster(config)
    expect(page.get_by_role("heading", name="7 of 7 nodes work")).to_be_visible(timeout=PATIENCE_MS)
