"""Removes credentials from a URI. Pure.

A URI can contain credentials (`s3://KEY:SECRET@bucket/folder`, `?client_secret=...`), and it appears in errors, reports
and JSON, which end up in logs. So these show the URI without credentials. File systems quote the URI in their own
errors, so credentials are removed from these too.
"""

from __future__ import annotations

import re
from urllib.parse import unquote, unquote_plus

HIDDEN = "***"
_OPEN_SETTINGS = frozenset({"region", "scheme", "endpoint", "endpoint_override"})  # of the query; others may be secrets
_OPEN_USERS = frozenset({"hdfs", "viewfs", "abfs", "abfss", "wasb", "wasbs"})  # a login or a container, not a key
_HOST_AND_PORT = re.compile(r"[^:@]*:\d{1,5}")


class RedactedUri:
    """A URI or path. `shown`: the same without credentials, for people and reports."""

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._secrets: set[str] = set()
        self.shown = self._show(uri)

    @property
    def usable(self) -> str:
        """`shown` without the hidden settings: an address for which the environment has to give the credentials."""
        if "://" not in self.shown:
            return self.shown
        place, _, query = self.shown.partition("?")
        return f"{place}?{'&'.join(one for one in query.split('&') if not one.endswith(HIDDEN))}".removesuffix("?")

    def clear(self, text: str) -> str:
        """Return `text`, such as an error of the file system, without the credentials of the URI."""
        text = text.replace(self._uri, self.shown)
        for secret in sorted(self._secrets, key=len, reverse=True):  # longer ones before their parts
            text = text.replace(secret, HIDDEN)
        return text

    def _show(self, uri: str) -> str:
        scheme, mark, rest = uri.partition("://")
        if not mark:
            return uri  # a path
        place, question, query = self._without_credentials(scheme, rest).partition("?")
        settings = [self._show_setting(setting) for setting in query.partition("#")[0].split("&") if setting]
        return f"{scheme}://{place}" + (question + "&".join(settings) if settings else "")

    def _without_credentials(self, scheme: str, rest: str) -> str:
        authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
        credentials, at, host = authority.rpartition("@")
        if at:
            user, _, password = credentials.partition(":")
            if scheme in _OPEN_USERS:
                self._hide(password)
                return f"{user}@{host}{rest[len(authority) :]}"
            self._hide(credentials, user, password)
            return host + rest[len(authority) :]
        if ":" not in authority or (scheme in _OPEN_USERS and _HOST_AND_PORT.fullmatch(authority)):
            return rest
        # Neither a bucket nor a host looks like this: these are credentials with characters that had to be quoted, such
        # as the "/" of many keys. No file system accepts them, and the error must not show them either.
        credentials, at, place = rest.rpartition("@")
        if not at:
            credentials, place = rest, HIDDEN
        self._hide(credentials, *re.split(r"[:/?#@&]", credentials))
        return place

    def _show_setting(self, setting: str) -> str:
        name, _, value = setting.partition("=")
        if name in _OPEN_SETTINGS and not {"@", "?"} & set(unquote(value)):
            return setting
        self._hide(value)
        return f"{name}={HIDDEN}"

    def _hide(self, *secrets: str) -> None:
        """Record secrets, both as written and as the file system decodes them."""
        for secret in secrets:
            self._secrets |= {form for form in (secret, unquote(secret), unquote_plus(secret)) if len(form) > 2}
