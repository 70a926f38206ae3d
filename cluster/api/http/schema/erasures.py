"""The header `Prefer` (RFC 7240) of an erasure, which says that what looks like a mistake is meant (*pure*).

Gateways refuse parameters that they don't know, but ignore such a header. So one request suits those of all releases,
also if they share an address.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

ALL_TABLES = "all-tables"

_OPENED = re.compile(r'\bopened="([^"]*)"')


def preference_for(opened: Iterable[str]) -> str:
    """Return the header for tables that need not have been written yet."""
    return f'opened="{" ".join(opened)}"'


def opened_in(header: str) -> set[str]:
    """Invert `preference_for`."""
    return {name for names in _OPENED.findall(header) for name in names.split()}


def means_all_tables(header: str) -> bool:
    """Return whether an erasure without tables is meant for all, whatever its owner."""
    return ALL_TABLES in map(str.strip, header.split(","))
