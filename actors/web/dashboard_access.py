"""Who may read the dashboard: its token, the sessions of browsers, and one-time login codes.

Every request must be authenticated. Even a request from this machine may come from another user, or through a proxy.
URLs end up in logs, browser histories and process lists, so a login URL carries a one-time code instead of the token.
"""

from __future__ import annotations

import hmac
import logging
import re
import secrets
from collections.abc import Mapping
from pathlib import Path

from cachetools import TTLCache

from ...cluster.base.support.durable_file import make_folder_durably, write_durably

COOKIE = "timetier_token"  # the cookie in which a program may send the token itself
CODE_S = 3_600.0
MOST_CODES = 100

logger = logging.getLogger(__name__)


class DashboardAccess:
    """Authenticates requests against one token.

    The session cookie is derived from the token. Sessions therefore survive a restart, and end with a new token.
    """

    def __init__(self, token: str) -> None:
        self.token = token
        # Browsers send a cookie to all ports of a host, so each dashboard needs a name of its own.
        self.cookie = f"timetier_{self._derive(b'name')[:12]}"
        self.session = self._derive(b"session")
        # Forms carry it. A page on another port of this host can make a browser send the cookie, but can't read this.
        self.form_key = self._derive(b"form")
        self._codes: TTLCache[str, bool] = TTLCache(MOST_CODES, CODE_S)

    def _derive(self, purpose: bytes) -> str:
        return hmac.digest(self.token.encode(), purpose, "sha256").hex()

    def new_code(self) -> str:
        """Return a one-time login code that expires after `CODE_S`."""
        code = secrets.token_hex(16)
        self._codes[code] = True
        return code

    def spend(self, code: str) -> bool:
        """Return whether a login code is valid, and invalidate it."""
        return self._codes.pop(code, False)

    def is_token(self, given: str) -> bool:
        return _equal(given.strip(), self.token)

    def is_form_key(self, given: object) -> bool:
        """Return whether a form is one of our own pages'."""
        return isinstance(given, str) and _equal(given, self.form_key)

    def admits(self, cookies: Mapping[str, str], authorization: str) -> bool:
        """Return whether a request with these cookies and this header `Authorization` may read pages."""
        scheme, _, given = authorization.partition(" ")
        return (
            _equal(cookies.get(self.cookie, ""), self.session)
            or self.is_token(cookies.get(COOKIE, ""))
            or (scheme.lower() == "bearer" and self.is_token(given))
        )


def _equal(given: str, wanted: str) -> bool:
    return given.isascii() and hmac.compare_digest(given, wanted)


def load_token(path: Path) -> str:
    """Read the token from a file. Create a new token if the file is missing or damaged."""
    try:
        if re.fullmatch("[0-9a-f]{32}", token := path.read_text(errors="replace").strip()):
            return token
    except FileNotFoundError:
        pass  # the first start
    except OSError as error:
        logger.warning("can't read the dashboard's token: %s", error)
    try:
        make_folder_durably(path.parent)
        return replace_token(path)
    except OSError as error:  # the dashboard is needed most when a disk is full
        logger.warning("can't save the dashboard's token, so it lasts only as long as this process: %s", error)
        return secrets.token_hex(16)


def replace_token(path: Path) -> str:
    """Save a new token, and return it. Raises OSError; then the file is as before."""
    token = secrets.token_hex(16)
    write_durably(path, f"{token}\n".encode())
    return token
