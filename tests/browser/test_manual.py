"""The manual's site in a real browser: it can be searched, and makes no request to another host."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import Page, Route, sync_playwright
from support.chromium import launch_chromium
from support.waiting import TIMEOUT_S

pytestmark = [pytest.mark.browser, pytest.mark.full]

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new build of the site, which needs the extra `docs`."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "-d", folder], cwd=ROOT, check=True, timeout=TIMEOUT_S)
    return folder


@pytest.fixture(scope="module")
def url(site: Path) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(site))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.fixture
def page(url: str) -> Iterator[Page]:
    """A tab that blocks requests to other hosts. Such a request fails the test, and so does a missing file."""
    problems: list[str] = []

    def block(route: Route) -> None:
        problems.append(f"other host: {route.request.url}")
        route.abort()

    with sync_playwright() as playwright, launch_chromium(playwright) as browser:
        context = browser.new_context(base_url=url)
        context.set_default_timeout(TIMEOUT_S * 1_000)
        context.route(lambda address: not address.startswith(url), block)
        context.on("response", lambda one: problems.append(f"{one.status}: {one.url}") if one.status >= 400 else None)
        yield context.new_page()
    assert problems == []


def test_no_page_embeds_anything_from_another_host(site: Path) -> None:
    """To open each page in the browser would take minutes. All have the same scripts, which the next tests run."""
    pages = list(site.rglob("*.html"))
    assert len(pages) > len(list((ROOT / "docs").rglob("*.md")))
    for path in pages:
        html = path.read_text(encoding="utf-8")
        resources = re.findall(r'<(?!a )\w+[^>]*\s(?:href|src)="([^"]*)"', html)
        assert resources, path
        assert [address for address in resources if "//" in address] == [], path
        assert 'class="mermaid"' not in html, "the theme would fetch Mermaid"


def test_a_search_for_an_option_leads_to_its_command(page: Page) -> None:
    page.goto("index.html")
    page.get_by_role("textbox", name="Search").click()
    page.get_by_text("Type to start searching").wait_for()
    page.keyboard.type("undelete")
    page.locator(".md-search-result a[href$='commands.html#timetier-restore']").click()
    page.wait_for_url("**/commands.html#timetier-restore")
    assert page.locator(":target").inner_text().startswith("timetier restore")


def test_a_link_that_leaves_the_docs_shows_the_file(page: Page) -> None:
    page.goto("reference/configuration.html")
    page.get_by_role("link", name="local.yaml").click()
    page.wait_for_url("**/local.yaml.html")
    assert page.locator("article pre code").text_content() == (ROOT / "configs/local.yaml").read_text()
