"""The exports of Messenger and Instagram write each byte of UTF-8 as a character: `\\u00c3\\u00a9` for é. *Pure*."""

from __future__ import annotations

from typing import Any

NOTE = "read as an export of Messenger or Instagram, whose texts are encoded twice"


def repaired(record: dict[str, Any]) -> dict[str, Any] | None:
    """Return such a message with the texts that it means, None if it is none or they are the same."""
    if "sender_name" not in record or "timestamp_ms" not in record:
        return None
    try:
        meant: dict[str, Any] = _decoded(record)
    except UnicodeError:
        return None
    return None if meant == record else meant


def garbled(text: bytes) -> bytes:
    """Return a repaired text as release 0.8 has stored it."""
    return text.decode("latin-1").encode()


def _decoded(cell: Any) -> Any:
    if isinstance(cell, str):
        return cell.encode("latin-1").decode()
    if isinstance(cell, dict):
        return {name: _decoded(inner) for name, inner in cell.items()}
    return list(map(_decoded, cell)) if isinstance(cell, list) else cell
