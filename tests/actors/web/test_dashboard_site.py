"""Who may read the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from timetier.actors.web import dashboard_access
from timetier.actors.web.dashboard_access import COOKIE, MOST_CODES, DashboardAccess, load_token, replace_token
from timetier.actors.web.dashboard_site import DashboardSite

TOKEN = "0123456789abcdef0123456789abcdef"

Body = Callable[[DashboardSite, str, aiohttp.ClientSession], Awaitable[None]]


async def content(request: web.Request) -> dict[str, Any]:
    if "broken" in request.query:
        raise ValueError("a bug")
    return {"page": "nodes", "nodes": [], "alarms": [], "namespace": "test", "headline": "fine", "refresh_s": 10}


def with_site(body: Body) -> None:
    async def run() -> None:
        site = DashboardSite(TOKEN, {"/nodes": ("nodes.html", content)})
        port = await site.start("127.0.0.1", 0)
        try:
            async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
                await body(site, f"http://127.0.0.1:{port}", session)
        finally:
            await site.stop()

    asyncio.run(run())


async def status_of(session: aiohttp.ClientSession, address: str) -> int:
    async with session.get(address) as answer:
        return answer.status


def test_every_request_needs_the_token_even_from_this_machine() -> None:
    async def body(site: DashboardSite, url: str, session: aiohttp.ClientSession) -> None:
        for headers, status in (
            ({}, 403),  # as from another user, or from nginx with a plain `proxy_pass`
            ({"Host": "localhost"}, 403),
            ({"Authorization": f"Bearer {TOKEN}"}, 200),
            ({"Authorization": "Bearer "}, 403),
            ({"Authorization": "Bearer wröng"}, 403),
            ({"Host": "cluster.example", "Cookie": f"{COOKIE}={TOKEN}"}, 200),
            ({"Cookie": f"{COOKIE}=wrong"}, 403),
            ({"Cookie": f"{site.access.cookie}=wrong"}, 403),
        ):
            async with session.get(f"{url}/nodes", headers=headers) as answer:
                assert answer.status == status, headers
                assert answer.headers["Content-Security-Policy"].startswith("default-src 'none'")
                assert ("Nodes and disks" in await answer.text()) == (status == 200)
        for query in ("login=", "login=wrong", "token=", "token=%ff"):
            assert await status_of(session, f"{url}/nodes?{query}") == 403

    with_site(body)


def test_an_address_logs_in_once_and_leaves_nothing_behind() -> None:
    async def body(site: DashboardSite, url: str, session: aiohttp.ClientSession) -> None:
        login = f"{url}/nodes?span=day&login={site.access.new_code()}"
        async with session.get(login) as answer:
            assert (answer.status, str(answer.url)) == (200, f"{url}/nodes?span=day")
            (redirect,) = answer.history
            assert redirect.headers["Location"] == "./nodes?span=day"
            assert redirect.headers["Referrer-Policy"] == "no-referrer"
            assert "HttpOnly" in redirect.headers["Set-Cookie"]
            assert "SameSite=Strict" in redirect.headers["Set-Cookie"]
            assert TOKEN not in f"{login} {redirect.headers} {await answer.text()}"
        assert await status_of(session, login) == 200, "this browser is logged in"
        session.cookie_jar.clear()
        async with session.get(login) as answer:
            assert answer.status == 403
            assert "only once" in await answer.text()

    with_site(body)


def test_codes_end_and_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    access = DashboardAccess(TOKEN)
    codes = [access.new_code() for _ in range(MOST_CODES + 1)]
    assert [access.spend(code) for code in codes[:2]] == [False, True]
    monkeypatch.setattr(dashboard_access, "CODE_S", 0.0)
    access = DashboardAccess(TOKEN)
    assert not access.spend(access.new_code())


def test_the_token_itself_is_taken_from_the_address_or_a_form() -> None:
    async def body(site: DashboardSite, url: str, session: aiohttp.ClientSession) -> None:
        async with session.get(f"{url}/nodes?token={TOKEN}") as answer:
            assert (answer.status, str(answer.url)) == (200, f"{url}/nodes")
        for given, status in ((f" {TOKEN}\n", 303), ("wrong", 403), ("wröng", 403)):
            async with session.post(f"{url}/nodes", data={"token": given}, allow_redirects=False) as answer:
                assert answer.status == status

    with_site(body)


def test_a_session_outlives_a_restart_but_not_its_token() -> None:
    async def body(site: DashboardSite, url: str, session: aiohttp.ClientSession) -> None:
        assert await status_of(session, f"{url}/nodes?token={TOKEN}") == 200
        site.access = DashboardAccess(TOKEN)
        assert await status_of(session, f"{url}/nodes") == 200
        code = site.access.new_code()
        site.access = DashboardAccess("f" * 32)
        for query in ("", f"login={code}", f"token={TOKEN}"):
            assert await status_of(session, f"{url}/nodes?{query}") == 403

    with_site(body)


def test_one_browser_is_logged_in_to_two_dashboards_of_a_host() -> None:
    async def body(site: DashboardSite, url: str, session: aiohttp.ClientSession) -> None:
        other = DashboardSite("f" * 32, {"/nodes": ("nodes.html", content)})
        other_url = f"http://127.0.0.1:{await other.start('127.0.0.1', 0)}"
        try:
            await status_of(session, f"{url}/nodes?login={site.access.new_code()}")
            assert await status_of(session, f"{other_url}/nodes") == 403
            await status_of(session, f"{other_url}/nodes?login={other.access.new_code()}")
            assert [await status_of(session, f"{one}/nodes") for one in (url, other_url)] == [200, 200]
        finally:
            await other.stop()

    with_site(body)


def test_the_token_is_kept_for_its_owner_and_never_empty(tmp_path: Path) -> None:
    path = tmp_path / "dashboard" / "token"
    first = load_token(path)
    assert (load_token(path), path.stat().st_mode & 0o777) == (first, 0o600)
    second = replace_token(path)
    assert load_token(path) == second != first
    path.write_text("")
    assert len({first, second, "", load_token(path)}) == 4
    nowhere = path / "token"  # below a file
    assert len(load_token(nowhere)) == 32
    with pytest.raises(NotADirectoryError):
        replace_token(nowhere)


def test_an_error_of_one_page_ends_nothing() -> None:
    async def body(site: DashboardSite, url: str, session: aiohttp.ClientSession) -> None:
        session.headers["Authorization"] = f"Bearer {TOKEN}"
        for address, status in (
            ("nodes?broken", 500),
            ("nothing", 404),
            ("static/../rendering.py", 404),
            ("nodes", 200),
        ):
            async with session.get(f"{url}/{address}") as answer:
                assert answer.status == status, address

    with_site(body)


def test_another_port_is_taken_if_the_wanted_one_is_in_use() -> None:
    async def run() -> None:
        first, second = (DashboardSite(TOKEN, {}) for _ in range(2))
        port = await first.start("127.0.0.1", 0)
        assert await second.start("127.0.0.1", port) not in (0, port)
        await first.stop()
        await second.stop()

    asyncio.run(run())


def test_a_form_acts_only_with_a_login_and_the_key_of_our_own_page() -> None:
    clicks = []

    async def click() -> None:
        clicks.append(1)

    async def run() -> None:
        site = DashboardSite(TOKEN, {"/nodes": ("nodes.html", content)}, {"/nodes": click})
        url = f"http://127.0.0.1:{await site.start('127.0.0.1', 0)}/nodes"
        key, login = site.access.form_key, {"Cookie": f"{site.access.cookie}={site.access.session}"}
        async with aiohttp.ClientSession() as session:
            for headers, form in (({}, {"key": key}), (login, {"key": "wröng"}), (login, {})):
                async with session.post(url, data=form, headers=headers) as answer:
                    assert answer.status == 403 and key not in await answer.text()
            async with session.get(f"{url}?key={key}", headers=login):
                assert not clicks
            async with session.post(url, data={"key": key}, headers=login, allow_redirects=False) as answer:
                assert (answer.status, answer.headers["Location"], clicks) == (303, "./nodes", [1])
        await site.stop()

    asyncio.run(run())
