"""The web server of the dashboard: logging in (`dashboard_access.py`), and its pages."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import urlencode

from aiohttp import web

from ...cluster.operations.dashboard.rendering import STATIC, Renderer
from .dashboard_access import DashboardAccess

_CREDENTIALS = ("login", "token")  # in the query of an address
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
_FAILED = "This page can't be shown at the moment; <code>timetier logs dashboard</code> says why."
_MAX_BODY_BYTES = 4_096
_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

Content = Callable[[web.Request], Awaitable[dict[str, Any]]]
Action = Callable[[], Awaitable[None]]

logger = logging.getLogger(__name__)


class DashboardSite:
    """Serves pages. `pages`: for each address, the template and the function that returns its content.

    `actions`: by the address of a page, what its form does.
    """

    def __init__(
        self, token: str, pages: dict[str, tuple[str, Content]], actions: Mapping[str, Action] | None = None
    ) -> None:
        self.access = DashboardAccess(token)
        self._pages = pages
        self._actions = actions or {}
        self._renderer = Renderer()
        self._files = {path.name: (path.read_bytes(), _TYPES[path.suffix]) for path in STATIC.iterdir()}
        self._runner: web.AppRunner | None = None

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> int:
        """Listen at an address, or on a free port if `port` is in use. Return the port. Raises OSError."""
        application = web.Application(client_max_size=_MAX_BODY_BYTES)
        application.router.add_get("/static/{name}", self._static)
        for address in self._pages:
            application.router.add_get(address, self._page)
            application.router.add_post(address, self._submit)
        self._runner = web.AppRunner(application, access_log=None, handle_signals=False)
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, host, port, ssl_context=tls).start()
        except OSError as error:
            logger.warning("the dashboard can't listen on port %d, and takes another one: %s", port, error)
            await web.TCPSite(self._runner, host, 0, ssl_context=tls).start()
        found: int = self._runner.addresses[0][1]
        return found

    async def stop(self) -> None:
        """Close all connections."""
        if self._runner is not None:
            await self._runner.cleanup()

    async def _static(self, request: web.Request) -> web.Response:
        found = self._files.get(request.match_info["name"])
        if found is None:
            raise web.HTTPNotFound
        body, content_type = found
        return web.Response(body=body, content_type=content_type, charset="utf-8", headers=_HEADERS)

    async def _page(self, request: web.Request) -> web.Response:
        access, query = self.access, request.query
        is_admitted = self._admits(request)
        if any(name in query for name in _CREDENTIALS):
            if access.spend(query.get("login", "")) or access.is_token(query.get("token", "")) or is_admitted:
                return self._log_in(request)
            return self._ask(request, spent="login" in query, wrong="token" in query)
        if not is_admitted:
            # With SameSite=Strict, a browser omits the cookie after a link from another site, but not after our own.
            return self._ask(request, from_elsewhere=request.headers.get("Sec-Fetch-Site") == "cross-site")
        template, content = self._pages[request.path]
        try:
            return self._html(self._renderer.render(template, {**await content(request), "form_key": access.form_key}))
        except Exception:
            logger.exception("the page %s can't be shown", request.path)
            return self._html(_FAILED, 500)

    def _admits(self, request: web.Request) -> bool:
        return self.access.admits(request.cookies, request.headers.get("Authorization", ""))

    async def _submit(self, request: web.Request) -> web.Response:
        """Take the form of a page, or that for the token, which stands in for any page."""
        form = await request.post()
        if "key" in form and (action := self._actions.get(request.path)):
            if not self._admits(request) or not self.access.is_form_key(form["key"]):
                return self._ask(request)
            await action()
            return _back_to_page(request)
        given = form.get("token")
        if not isinstance(given, str) or not self.access.is_token(given):
            return self._ask(request, wrong=True)
        return self._log_in(request)

    def _ask(self, request: web.Request, **why: bool) -> web.Response:
        return self._html(self._renderer.render("token.html", {**why, "address": _own_address(request)}), 403)

    def _log_in(self, request: web.Request) -> web.Response:
        response = _back_to_page(request)
        response.set_cookie(
            self.access.cookie, self.access.session, secure=request.secure, httponly=True, samesite="Strict"
        )
        return response

    @staticmethod
    def _html(text: str, status: int = 200) -> web.Response:
        return web.Response(text=text, status=status, content_type="text/html", headers=_HEADERS)


def _back_to_page(request: web.Request) -> web.Response:
    return web.Response(status=303, headers={**_HEADERS, "Location": _own_address(request)})


def _own_address(request: web.Request) -> str:
    """Return the address of a page without credentials. It is relative: a proxy may have a path of its own."""
    rest = urlencode([pair for pair in request.query.items() if pair[0] not in _CREDENTIALS])
    return f".{request.path}" + (f"?{rest}" if rest else "")
