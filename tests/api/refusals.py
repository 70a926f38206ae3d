"""Which writes the store refuses because of their age, or of the items that a timeline has."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from timetier.cluster.api.client.batches import Operation

from .model import Model, Owner, between, instant, raw

MISSES = "has items with an id"


def operations_of(method, arguments, options):
    """Return, by owner, what a call that writes or deletes single items does."""
    found = defaultdict(list)
    match method, arguments:
        case "apply", (owner, batch):
            found[raw(owner)] = batch.operations
        case "put", (owner, time, _):
            found[raw(owner)].append(Operation("put", time))
        case "put_many", (items,):
            for owner, time, *_ in items:
                found[raw(owner)].append(Operation("put", time))
        case "append", (owner, _):
            found[raw(owner)].append(Operation("append", options.get("timestamp")))
        case "delete", (owner, time):
            found[raw(owner)].append(Operation("delete", time, id=options.get("id")))
        case "append_many", (items,):
            for owner, _, *time in items:
                found[raw(owner)].append(Operation("append", *time))
        case "delete_many", (keys,):
            for owner, time, *item_id in keys:
                found[raw(owner)].append(Operation("delete", time, id=item_id[0] if item_id else None))
    return found


def is_too_old(model: Model, table: str, operations: list[Operation], now_us: int) -> bool:
    """Return whether an item is older than the table's retention or horizon."""
    times = [one.timestamp for one in operations if one.kind in ("put", "append") and one.timestamp is not None]
    return any(_timestamp(table, time) < model.takes_from(table, now_us) for time in times)


def would_miss(model: Model, table: str, owner: Owner, operations: list[Operation]) -> bool:
    """Return whether a deletion without an id is refused."""
    return bool(refused_instants(model, table, owner, operations))


def refused_instants(model: Model, table: str, owner: Owner, operations: list[Operation]) -> set[int]:
    """Return the instants at which a deletion without an id finds an item with one, and that nothing else names."""
    bare = [one for one in operations if one.kind == "delete" and one.id is None and not hasattr(one.timestamp, "id")]
    named = {
        _timestamp(table, one.timestamp) for one in operations if one.kind in ("put", "delete") and one not in bare
    }
    spans = [
        between(table, one.after, one.before, one.since) for one in operations if one.kind in ("delete_range", "clear")
    ]
    keys = {(timestamp, b"") for timestamp, item_id in model.items(table, owner) if item_id}
    keys &= {(_timestamp(table, one.timestamp), b"") for one in bare}
    return {key[0] for key in keys if key[0] not in named and not any(covers(key) for covers in spans)}


def _timestamp(table: str, time: Any) -> int:
    time = getattr(time, "timestamp", time) if hasattr(time, "id") else time
    return int(time) if isinstance(time, str) and time.lstrip("-").isdigit() else instant(table, time) // 1
