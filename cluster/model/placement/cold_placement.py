"""Where cold groups store their files: on disks, or under a prefix in an object store (*pure*).

A cluster at rest has one placement. While its blocks move to another store it has two, whose groups have different
numbers: links name the group, and so the store.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from urllib.parse import parse_qsl

import msgspec

from ...former_paths import pickled_by_former_path

_MAX_CHARS = 512  # keys of objects have up to 1,024 bytes
_URL = re.compile(r"(s3|gs|az)://[A-Za-z0-9][\w.-]*(/(?!\.\.?(/|$))[\w.=+-]+)*", re.ASCII)
_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[0-9A-Fa-f:.]+\])(:\d{1,5})?(/[\w.-]+)*", re.ASCII)
_REGION = re.compile(r"[A-Za-z0-9][\w-]{0,63}", re.ASCII)
_NO_CREDENTIALS = "without credentials, which the nodes take from their environment"


@pickled_by_former_path
class ObjectPrefix(msgspec.Struct, frozen=True):
    """A prefix in an object store. It never contains credentials, so it may be shown.

    `url`: such as `s3://bucket/prefix`, without a slash at its end. `endpoint`, `region`: "" for the client's default.
    """

    url: str
    endpoint: str = ""
    region: str = ""

    def is_short_for(self, other: ObjectPrefix) -> bool:
        """Return whether this is `other`, perhaps with its endpoint or region left out."""
        return self.url == other.url and self.endpoint in ("", other.endpoint) and self.region in ("", other.region)

    def overlaps(self, other: ObjectPrefix) -> bool:
        """Return whether both may contain the same object: two endpoints can be names of one server."""
        return f"{self.url}/".startswith(f"{other.url}/") or other.url.startswith(f"{self.url}/")


class ColdPlacement(msgspec.Struct, frozen=True):
    """Cold groups with consecutive numbers from `start`. `prefix`: where they store; None: on their nodes' disks."""

    start: int
    groups: int
    prefix: ObjectPrefix | None = None

    @property
    def numbers(self) -> range:
        return range(self.start, self.start + self.groups)


def lowest_free(taken: Iterable[int], groups: int) -> int:
    """Return the first of the lowest `groups` consecutive numbers that are not taken."""
    start = 0
    for number in sorted(taken):
        if start <= number < start + groups:
            start = number + 1
    return start


def name_of(prefix: ObjectPrefix | None) -> str:
    """Return where cold groups store, for a message."""
    return "disks" if prefix is None else prefix.url


# The errors below never quote the text, which may hold credentials.


def server_of(options: Mapping[str, str]) -> tuple[str, str, dict[str, str]]:
    """Return the endpoint and the region in the options of an address, and the other options. Raises ValueError."""
    others = dict(options)
    endpoint, region = others.pop("endpoint", ""), others.pop("region", "")
    host, scheme = others.pop("endpoint_override", ""), others.pop("scheme", "https")  # as pyarrow writes it
    if host and endpoint:
        raise ValueError("write endpoint or endpoint_override, not both")
    if host:
        endpoint = host if "://" in host else f"{scheme}://{host}"
    return endpoint and checked_endpoint(endpoint), region and checked_region(region), others


def prefix_at(address: str, endpoint: str = "", region: str = "") -> ObjectPrefix:
    """Return the prefix of `URL?endpoint=...&region=...`; these may be given beside it instead. Raises ValueError."""
    url, _, query = address.partition("?")
    url = checked_url(url)
    own_endpoint, own_region, others = server_of(dict(parse_qsl(query, keep_blank_values=True)))
    if others:
        raise ValueError(f"write only the options endpoint and region, {_NO_CREDENTIALS}")
    if (endpoint and own_endpoint) or (region and own_region):
        raise ValueError("write endpoint and region in the URL or beside it, not in both places")
    return ObjectPrefix(url, endpoint or own_endpoint, region or own_region)


def checked_url(url: str) -> str:
    """Return the URL of a prefix in its normal form. Raises ValueError."""
    return _checked(
        _URL,
        url,
        f"write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX, with letters, digits and ._=+- in "
        f"names, and {_NO_CREDENTIALS}",
    )


def checked_endpoint(endpoint: str) -> str:
    """Return the address of a server in its normal form. Raises ValueError."""
    return _checked(_ENDPOINT, endpoint, f"write https://HOST:PORT or http://HOST:PORT, {_NO_CREDENTIALS}")


def checked_region(region: str) -> str:
    """Return the name of a region. Raises ValueError."""
    return _checked(_REGION, region, "write a name such as eu-west-1")


def _checked(pattern: re.Pattern[str], text: str, remedy: str) -> str:
    text = text.removesuffix("/")
    if len(text) > _MAX_CHARS or not pattern.fullmatch(text):
        raise ValueError(remedy)
    return text
