"""The dashboard says only what it knows: a real cluster with an object store, in a real browser behind nginx."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import ray
from playwright.sync_api import Locator, Page, expect, sync_playwright
from servers.minio_server import SECRET, Minio
from servers.nginx import default_nginx
from support.chromium import launch_chromium
from support.waiting import until
from timetier import InvalidRequest, TimeTierError, connect
from timetier.actors.client.connection import connect_async
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.monitoring.status import cluster_status
from timetier.actors.router.sink_jobs import SinkOptions
from timetier.actors.web.dashboard import start_dashboard
from timetier.cluster.model.config.model import Config
from timetier.jobs.backup import run_backup
from timetier.jobs.commands.sink import follow_sink
from timetier.jobs.commands.status import status_text

pytestmark = [pytest.mark.browser, pytest.mark.full]  # its tests share a cluster

NAMESPACE = "test-browser-objects"
DAY_US = 86_400_000_000
FAMILY = "\N{WOMAN}\N{ZERO WIDTH JOINER}\N{GIRL}"
SPACED, TURNED = "山田\N{IDEOGRAPHIC SPACE}太郎", "a\N{RIGHT-TO-LEFT OVERRIDE}b"
MAX_WAIT_S = 300.0


@pytest.fixture(scope="module")
def login(ray_session: None, minio: Minio, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a cluster's dashboard. Alice has an item every five days; the six newest have not sunk."""
    folder = tmp_path_factory.mktemp("browser")
    config = {
        "namespace": NAMESPACE,
        "data_dir": folder / "data",
        "buckets": 64,
        "cold": {"url": minio.new_url(), "endpoint": minio.endpoint, "region": minio.region},
        "default_table": {"cold_after": "14d"},
        "backup": {"uri": str(folder / "backups"), "every": "5h"},
        "gateway": {"count": 0},
        "dashboard": {"port": 0},
    }
    start_cluster(Config.model_validate(config))
    try:
        now_us = time.time_ns() // 1_000
        with connect(namespace=NAMESPACE) as store:
            store.table("moments").write(("alice", now_us - 5 * at * DAY_US, b"x") for at in range(40))
            store.table("young").write((owner, now_us - 8 * DAY_US, FAMILY.encode()) for owner in (SPACED, TURNED))
            options = SinkOptions(table="moments", before=now_us - 27 * DAY_US, by_event_time=True)
            assert asyncio.run(follow_sink(NAMESPACE, options, lambda done, total: None))["rows"] == 34
            until(lambda: not any(node.get("chores") for node in store.status()["nodes"].values()), "evictions")
        place: dict[str, str] = ray.get(start_dashboard(NAMESPACE).place.remote(), timeout=MAX_WAIT_S)
        with default_nginx(folder / "nginx", urlsplit(place["address"]).port or 0) as port:
            yield f"http://127.0.0.1:{port}/?token={place['token']}"
    finally:
        stop_cluster(NAMESPACE)


@pytest.fixture(scope="module")
def page(login: str) -> Iterator[Page]:
    with sync_playwright() as playwright:
        browser = launch_chromium(playwright)
        found = browser.new_context(base_url=login).new_page()
        found.set_default_timeout(MAX_WAIT_S * 1_000)
        found.goto(login)
        yield found
        browser.close()


def await_refresh(page: Page, found: Locator, meanwhile: Callable[[], object] = lambda: None) -> None:
    """Wait until the open page shows something by itself, but let it refresh more often."""
    deadline = time.monotonic() + MAX_WAIT_S
    while not found.count():
        assert time.monotonic() < deadline, page.inner_text("main")
        with suppress(TimeTierError):
            meanwhile()
        page.wait_for_timeout(500)
        page.evaluate("refresh()")


def look_up(page: Page, **fields: str) -> str:
    """Fill in some fields of the form, and return the text of the answer."""
    for name, value in fields.items():
        page.get_by_label(name).fill(value)
    with page.expect_navigation() as answer:
        page.get_by_role("button", name="Look up").click()
    assert answer.value.status == 200 and SECRET not in page.content()
    return page.inner_text("main")


@contextmanager
def paused(*names: str) -> Iterator[dict[str, int]]:
    """Pause actors of this cluster. Yields their pids."""
    found = cluster_status(NAMESPACE)
    actors: list[Any] = [found["router"], *found["nodes"]]
    pids = {actor["node"]: actor["pid"] for actor in actors if actor["node"] in names}
    try:
        for pid in pids.values():
            os.kill(pid, signal.SIGSTOP)
        yield pids
    finally:
        for pid in pids.values():
            os.kill(pid, signal.SIGCONT)


def test_a_look_up_shows_the_tier_of_each_item(page: Page) -> None:
    page.goto("timeline")
    assert "cold files in s3://" in look_up(page, table="moments", owner="alice")
    expect(page.locator("[data-name=tier]")).to_have_text(["storage"] * 6 + ["cold"] * 4)
    hot, cold = (
        [row.split("\t") for row in table.locator("tbody tr").all_inner_texts()]
        for table in page.locator(".dates").all()
    )
    assert max(row[1] for row in cold) < min(row[0] for row in hot)
    assert sum(int(row[2]) for row in cold) == 34


def test_any_name_can_be_looked_up_twice(page: Page) -> None:
    page.goto("timeline")
    for owner in (TURNED, SPACED):
        assert FAMILY in look_up(page, table="young", owner=owner)
        assert FAMILY in look_up(page)
    expect(page.get_by_label("Owner")).to_have_value(SPACED)
    assert "Too long: owner" in look_up(page, owner="山" * 90)
    assert "Too long: table" in look_up(page, table="t" * 300, owner="a")


def test_tiers_have_totals_and_young_items_are_not_old_enough(page: Page) -> None:
    page.goto("tiers")
    await_refresh(page, page.get_by_role("row", name="all ages"))
    expect(page.get_by_role("row", name="all ages").first).to_contain_text(re.compile(r"6 items[^~]*~34 items"))
    expect(page.locator("[data-name^='old enough']")).to_contain_text(["3 items", "0 items"])
    assert "within a day" not in page.inner_text("main")


def test_a_refused_backup_leaves_the_complete_one_with_all_its_items(page: Page, tmp_path: Path) -> None:
    async def back_up_twice() -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            for _ in range(2):
                with suppress(InvalidRequest):
                    await run_backup(store, str(tmp_path), name="nightly")

    with ThreadPoolExecutor(1) as other_thread:  # the browser has this one's event loop
        other_thread.submit(asyncio.run, back_up_twice()).result()
    page.goto("jobs")
    rows = page.get_by_role("region", name="Backups").get_by_role("row").filter(has_text=f"{tmp_path}/nightly")
    expect(rows.locator("[data-name=state]")).to_contain_text(["failed", "succeeded"])
    expect(rows.locator("[data-name^=items]")).to_have_text(["", "42"])
    page.goto("./")
    await_refresh(page, page.get_by_text(re.compile("^A backup runs in")))
    assert "backup: every 5h, next at" in status_text(cluster_status(NAMESPACE))


def test_what_paused_processes_know_is_unknown(page: Page) -> None:
    page.goto("timeline?table=moments&owner=alice")
    with paused("router", "storage-0-1", "storage-0-2") as pids:
        await_refresh(page, page.locator(".alarms").filter(has_text="storage group 0").filter(has_text="router"))
        advice = page.inner_text(".alarms")
        assert advice.index("timetier up") < advice.index("--from-survivors") and "`" not in advice
        text = look_up(page, owner="nobody")
        assert "not proven" in text and "There is no item" not in text
        page.goto("jobs")
        text = page.inner_text("main")
        assert "unknown until the Router" in text and "never run" not in text and "by hand" not in text
        page.goto("nodes")
        status = status_text(cluster_status(NAMESPACE, max_wait_s=1.0))
        for name, pid in pids.items():
            expect(page.locator(f"#{name}")).to_contain_text(
                re.compile(f"{socket.gethostname()}.*pid {pid}", re.DOTALL)
            )
            assert re.search(rf"(?m)^{name} +unreachable +{pid} .*on {socket.gethostname()}", status)
    await_refresh(page, page.get_by_role("heading", name="7 of 7 nodes work"))


def test_reads_that_go_around_a_paused_cache_node_are_shown(page: Page) -> None:
    with connect(namespace=NAMESPACE) as store:
        table = store.table("young")
        page.goto("memory")
        with paused("cache-0-0"):
            await_refresh(page, page.locator(".key", has_text="storage 100%"), lambda: table.timeline(SPACED))
            expect(page.get_by_text("No cache node answers")).to_be_visible()
    await_refresh(page, page.get_by_role("heading", name="7 of 7 nodes work"))


def test_a_look_up_does_not_count_a_cold_item_that_was_replaced(page: Page) -> None:
    with connect(namespace=NAMESPACE) as store:
        table = store.table("moments")
        table.put("alice", table.timeline("alice", limit=8).items[-1].timestamp, b"again")
    page.goto("timeline?table=moments&owner=alice")
    expect(page.locator("[data-name=tier]")).to_have_text(["storage"] * 6 + ["cold", "storage", "cold", "cold"])
    assert sum(map(int, page.locator(".dates").last.locator("td:nth-child(3)").all_inner_texts())) == 33
