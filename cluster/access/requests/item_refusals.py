"""Errors that name the items which are at fault (*pure*).

What a call writes to one timeline is atomic, so one bad item fails its request, and no other. The error of that request
is the one of its first bad item, and carries those of the others. `results_of_items` hands each back to its item.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...errors import Rejected
from ...model.keys import split_item_key, split_timeline

_OF_ITEMS = "_of_items"  # an attribute of a request's error: the error of each bad item, by timestamp and id


def named(error: Rejected, owner: bytes, timestamp: int, item_id: bytes) -> Rejected:
    """Return a copy of an error that names its item."""
    name = text_if_utf8(owner)
    message = f"{error.message} (the item: owner={name!r}, timestamp={timestamp}, id={item_id!r})"
    return type(error)(message, **error.fields | {"owner": name, "timestamp": timestamp, "id": item_id})


def named_by_key(error: Rejected, timeline: bytes, key: bytes) -> Rejected:
    """Like `named`, for the key of an item or the time of an append."""
    return named(error, split_timeline(timeline)[2], *split_item_key(key))


def text_if_utf8(owner: str | bytes) -> str | bytes:
    """Return an owner as errors and changes have it."""
    try:
        return owner.decode() if isinstance(owner, bytes) else owner
    except UnicodeDecodeError:
        return owner


def refusal_of_request(errors: Sequence[Rejected]) -> Rejected:
    """Return the error of a request, given those of its bad items. They name these, or are such errors themselves."""
    of_items: dict[tuple[int | None, bytes | None], Rejected] = {}
    for error in reversed(errors):
        of_items |= _errors_of_items(error)
    refusal = type(errors[0])(errors[0].message, **errors[0].fields)
    if len(of_items) > 1:
        vars(refusal)[_OF_ITEMS] = of_items
    return refusal


def results_of_items(outcomes: Sequence[Any], places: Sequence[int], keys: Sequence[bytes]) -> list[Any]:
    """Return for each item of a call its result, given that of its request in `outcomes`, where `places` points.

    A bad item gets its own error, with its `index`. The other items of its timeline get that of the first bad one.
    """
    results = [outcomes[place] for place in places]
    refused = {
        place: _errors_of_items(outcome)
        for place, outcome in enumerate(outcomes)
        if isinstance(outcome, Rejected) and outcome.timestamp is not None
    }
    first: dict[int, Rejected] = {}
    good = []
    for index, (place, key) in enumerate(zip(places, keys, strict=True)):
        if place not in refused:
            continue
        if (error := refused[place].get(split_item_key(key)) if has_time(key) else None) is None:
            good.append(index)
        else:
            results[index] = type(error)(error.message, **error.fields | {"index": index})
            first.setdefault(place, results[index])
    for index in good:
        results[index] = first.get(places[index], results[index])
    return results


def has_time(key: bytes) -> bool:
    """Return whether the key of a put, an append or a deletion has a time: an append may leave it to the store."""
    return len(key) >= 8


def _errors_of_items(error: Rejected) -> dict[Any, Rejected]:
    return vars(error).get(_OF_ITEMS) or {(error.timestamp, error.id): error}
