"""What the page that looks up a timeline shows: where its items are, as a picture, and the newest of them."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from ...access.explain.explanation import AGREES, UNKNOWN, Explanation
from ...access.explain.item_places import Places
from ...base.support import formatting
from ...errors import InvalidRequest
from ...model.timelines.heads import is_whole, length_of
from ...model.timelines.packed_items import Item
from .texts import readable

WIDTH = 600
NEWEST = 10  # items that are shown
_LONGEST_TEXT = 200  # characters of a value or an id

TimeRange = tuple[int, int, str, str, bool]
"""First and last timestamp, number of items, size, and whether it is a whole window that was not looked into."""


def owner_of_form(typed: str, exact: str, *, is_hex: bool = False) -> bytes | str:
    """Return the owner that the form means. `exact`: the last one in hex, which the field may show with escapes.

    Raises InvalidRequest.
    """
    if is_hex:
        try:
            return bytes.fromhex(typed)
        except ValueError:
            raise InvalidRequest("an owner in hex has two digits for each byte, such as fffe01") from None
    with contextlib.suppress(ValueError):
        if typed == shown_owner(last := bytes.fromhex(exact)):
            return last
    return typed


def shown_owner(owner: bytes) -> str:
    """Return an owner as the form shows it."""
    return readable(owner.decode(errors="backslashreplace"))


def form_fields(owner: bytes) -> dict[str, str]:
    """Return the fields of the form that stand for an owner: see `owner_of_form`."""
    shown = shown_owner(owner)
    return {"owner": shown} if shown.encode() == owner else {"owner": shown, "exact": owner.hex()}


def link_to(table: str, owner: bytes) -> str:
    """Return the address that looks up a timeline; "" if its names are not known."""
    return f"timeline?{urlencode({'table': table, **form_fields(owner)})}" if table and owner else ""


def timeline(
    found: Explanation, now_us: int, places: Places | None = None, *, has_times: bool = True
) -> dict[str, Any]:
    """Return where the items of a timeline are, by timestamp: in the storage tier, and behind cold links."""
    hot = [(w.oldest, w.newest, f"{w.items:,}", formatting.size(w.nbytes), False) for w in found.windows if w.items]
    cold: list[TimeRange] = []
    for link in sorted(found.links, key=lambda link: link.window_start):
        sunk = places.sunk.get(link.window_start) if places else None
        size = formatting.size(link.raw_bytes)
        if sunk:
            cold.append((min(sunk), max(sunk), f"{len(sunk):,}", size, False))
        elif sunk is None and link.live and link.blocks:
            cold.append((link.window_start, link.window_end - 1, "unknown", size, True))
    agreeing = sum(replica.state == AGREES for replica in found.replicas)
    content = {
        "found": found,
        "has_times": has_times,
        "agreeing": agreeing,
        "folders": sorted({copy.url for link in found.links for b in link.blocks for copy in b.copies if copy.url}),
        "cold_after": formatting.duration(found.cold_after / found.per_second),
        "retention": formatting.duration(found.retention / found.per_second) if found.retention else "",
    }
    spans = [*hot, *cold]
    if not spans:
        return {**content, "lanes": []}
    now = now_us * found.per_second // 1_000_000
    first, last = min(span[0] for span in spans), max(span[1] for span in hot or cold)
    last = max(now, last) if has_times else max(span[1] for span in spans)
    length = max(1, last - first)

    def when(timestamp: int) -> str:
        if not has_times:
            return str(timestamp)
        return formatting.instant(timestamp * 1_000_000 // found.per_second).removesuffix(" UTC")

    def x(timestamp: int) -> float:
        return round(WIDTH * (min(max(timestamp, first), last) - first) / length, 1)

    def boxes(spans: Sequence[TimeRange]) -> list[dict[str, Any]]:
        return [
            {
                "x": min(x(low), WIDTH - 3.0),
                "width": max(3.0, round(x(high) - x(low), 1)),
                "from": when(low),
                "to": when(high),
                "count": items,
                "size": size,
                "is_vague": is_vague,
            }
            for low, high, items, size, is_vague in spans
        ]

    lanes = [
        {"name": "Storage tier", "tier": "storage", "size": "size", "boxes": boxes(hot)},
        {"name": "Cold tier", "tier": "cold", "size": "size of the blocks, with other owners", "boxes": boxes(cold)},
    ]
    border = now - found.cold_after
    return {
        **content,
        "lanes": lanes,
        "first": when(first),
        "last": "now" if has_times and last == now else when(last),
        "border": x(border) if has_times and first < border < last else None,
    }


def newest(items: Sequence[Item], per_second: int, places: Places | None = None) -> list[dict[str, Any]]:
    """Return items as short texts, newest first. `per_second`: units of their timestamps."""
    return [
        {
            "time_us": item.timestamp * 1_000_000 // per_second,
            "timestamp": item.timestamp,
            "tier": places.tier_of(item) if places else UNKNOWN,
            "id": _text(item.id),
            "value": _text(item.value) if is_whole(item.id, item.value) else "(a large value)",
            "size": formatting.size(length_of(item.value)),
        }
        for item in sorted(items, key=lambda item: (item.timestamp, item.id), reverse=True)
    ]


def _text(value: bytes) -> str:
    """Return the beginning of any bytes as one line, with escapes for what is not printable text."""
    text = readable(value[: 4 * _LONGEST_TEXT + 4].decode(errors="backslashreplace"))
    return text if len(text) <= _LONGEST_TEXT else text[:_LONGEST_TEXT] + "\N{HORIZONTAL ELLIPSIS}"
