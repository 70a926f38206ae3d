"""The plain ids of appended items (*pure*). `replica/writes/appends.py` has the rules."""

from __future__ import annotations

MARK = b"~"


def append_id(entry: int, request: int = 0, item: int = 0) -> bytes:
    """Return the id of an appended item, by its entry, the request's place in it, and the place in the request.

    >>> append_id(42), append_id(42, 0, 1), append_id(42, 10), append_id(100)
    (b'~b42', b'~b42a0a1', b'~b42b10', b'~c100')
    """
    places = b"" if not (request or item) else id_number(request) + (id_number(item) if item else b"")
    return MARK + id_number(entry) + places


def id_number(number: int) -> bytes:
    """Return a number as a part of an id, in a form that sorts as numbers do."""
    digits = b"%d" % number
    return bytes((ord("a") - 1 + len(digits),)) + digits
