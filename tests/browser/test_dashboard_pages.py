"""The dashboard's server, script and style in a real browser, behind nginx. With made-up content, and no Ray."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from playwright.sync_api import Browser, Page, expect, sync_playwright
from servers.nginx import default_nginx
from support.chromium import launch_chromium
from support.statuses import actor_status, status_with
from timetier.actors.web.dashboard_site import DashboardSite
from timetier.cluster.operations.dashboard.history import HOUR, History
from timetier.cluster.operations.dashboard.jobs import jobs
from timetier.cluster.operations.dashboard.pages import overview
from timetier.cluster.operations.logs.lines import Event

pytestmark = pytest.mark.browser

TOKEN = "0123456789abcdef0123456789abcdef"
WELL = {"headline": "All is well", "is_well": True, "refresh_s": 3_600, "span": HOUR}
PATIENCE_MS = 60_000.0


@dataclass
class Served:
    """`content`: of all pages; tests change it. `queries`: those of the requests for pages."""

    content: dict[str, Any] = field(default_factory=WELL.copy)
    queries: list[str] = field(default_factory=list)
    address: str = ""
    stop: Callable[[], None] = lambda: None

    async def answer(self, request: web.Request) -> dict[str, Any]:
        self.queries.append(request.query_string)
        return self.content


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        found = launch_chromium(playwright)
        yield found
        found.close()


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    """The pages below `/ops/` of a proxy that has nothing else."""
    found, loop = Served(), asyncio.new_event_loop()
    names = {"/": "overview", "/activity": "activity", "/jobs": "jobs", "/timeline": "timeline"}
    site = DashboardSite(TOKEN, {path: (f"{name}.html", found.answer) for path, name in names.items()})
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    with ExitStack() as stack, ExitStack() as server:
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        port = asyncio.run_coroutine_threadsafe(site.start("127.0.0.1", 0), loop).result()
        server.callback(lambda: asyncio.run_coroutine_threadsafe(site.stop(), loop).result())
        proxy = stack.enter_context(default_nginx(tmp_path, port, "rewrite ^/ops/(.*) /$1 break; return 404;"))
        found.address, found.stop = f"http://127.0.0.1:{proxy}/ops/", server.close
        yield found


@pytest.fixture
def page(browser: Browser, served: Served) -> Iterator[Page]:
    with browser.new_context(base_url=served.address, viewport={"width": 1_280, "height": 500}) as context:
        yield context.new_page()


def refresh(page: Page) -> None:
    page.evaluate("refresh()")


def test_the_form_logs_in_to_the_address_that_was_asked_for(page: Page, served: Served) -> None:
    page.goto("timeline?table=t&owner=a+b&login=spent#lookup")
    for token in ("wrong", TOKEN):
        page.get_by_label("Token").fill(token)
        with page.expect_navigation():
            page.get_by_role("button", name="Open").click()
    assert page.url == f"{served.address}timeline?table=t&owner=a+b#lookup"
    page.get_by_role("link", name="Activity").click()
    expect(page.get_by_role("heading", name="Last events")).to_be_visible(timeout=PATIENCE_MS)


def test_a_look_up_follows_the_state_and_leaves_the_form_alone(page: Page, served: Served) -> None:
    page.goto(f"timeline?table=t&owner=a&token={TOKEN}")
    page.get_by_label("Owner").fill("half typ")
    alarm = {"actor": "storage-0-1", "alarm": "unreachable", "advice": 'Run `timetier up`, or "timetier logs".'}
    served.content |= {"headline": "1 thing needs attention", "is_well": False, "alarms": [alarm], "error": "again"}
    refresh(page)
    expect(page.locator("h1.bad")).to_contain_text("1 thing needs attention")
    expect(page.locator(".alarms code")).to_have_text(["timetier up", "timetier logs"])
    expect(page.get_by_label("Owner")).to_have_value("half typ")
    assert served.queries == ["table=t&owner=a", ""] and not page.get_by_text("again").count()


def test_nothing_is_green_while_the_dashboard_does_not_answer(page: Page, served: Served) -> None:
    page.goto(f"activity?token={TOKEN}")
    page.route("**/activity", lambda route: route.abort(), times=1)
    refresh(page)
    expect(page.locator("h1.bad")).to_contain_text("unknown")
    refresh(page)
    expect(page.locator("h1.good")).to_contain_text("All is well")
    assert page.title().startswith("Activity")
    served.stop()  # the proxy answers in its place
    for _ in range(2):
        refresh(page)
        expect(page.locator("h1.bad")).to_contain_text("unknown")
        assert page.title().startswith("⚠ Out of date: Activity")


def test_focus_and_scrolling_stay_with_their_rows(page: Page, served: Served) -> None:
    def show(owners: str, newest: int) -> None:
        served.content["busiest"] = [{"table": "t", "owner": one, "link": f"?{one}", "share": 1.0} for one in owners]
        served.content["events"] = [Event(at, "router", "info", f"event {at}.") for at in range(newest - 50, newest)]

    served.content |= {"period_s": 600.0, "recent_s": 20.0}
    show("abc", 100)
    page.goto(f"activity?token={TOKEN}")
    page.get_by_role("link", name="b", exact=True).focus()
    for owners in ("bdca", "eacdb"):
        show(owners, 100)
        refresh(page)
        assert page.evaluate("document.activeElement.textContent") == "b"
        expect(page.locator(".tight a")).to_have_text(list(owners))
    event = page.get_by_text("event 80.")
    event.evaluate("node => node.scrollIntoView()")
    top = "node => node.getBoundingClientRect().top"
    before = event.evaluate(top)
    show("a", 107)
    refresh(page)
    assert event.evaluate(top) == pytest.approx(before, abs=2)
    expect(page.locator(".events td.text")).to_have_text([f"event {at}." for at in range(106, 56, -1)])


@pytest.mark.parametrize("width", [320, 640, 820, 1_200])
def test_errors_and_alarms_fit_a_narrow_window(page: Page, served: Served, width: int) -> None:
    error = "a backup exists already in /" + "folder/" * 20
    run = {"run": "sink-20250101-000000-abcd", "state": "failed", "started_at": 1.0, "errors": [error * 3] * 10}
    nodes = [actor_status(f"storage-0-{at}", "unreachable", zone=zone) for at, zone in enumerate("abc")]
    found = status_with(router=actor_status("router", runs=[run], sink={"schedule": ""}), nodes=nodes)
    backup: Any = {"name": "n", "place": "/srv/" + "backups" * 9, "state": "failed", "error": error, "started_at": 1.0}
    served.content |= jobs(found, [backup], {"state": "none"}, {"state": "none"}, 2.0)
    served.content |= {**overview(found, History(), HOUR, 0.0), "data": {}}
    page.set_viewport_size({"width": width, "height": 800})
    for path in ("./", "jobs"):
        page.goto(f"{path}?token={TOKEN}")
        assert page.evaluate("document.documentElement.scrollWidth") <= width, path
    assert page.locator(".wide").evaluate_all("all => all.every(one => one.scrollWidth <= one.clientWidth)")
    assert page.locator(".remarks").first.evaluate("node => node.offsetHeight") < 250
