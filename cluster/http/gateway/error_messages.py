"""Rewrites error messages for HTTP clients, naming headers and parameters instead of Python arguments (*pure*).

`test_error_messages.py` triggers each of these errors, so it fails if an original message changes.
"""

from __future__ import annotations

import re

from ...errors import TimeTierError

_IF_VERSION = re.compile(r"if_version=(\d+)")
_PHRASES = [
    (re.compile(python), http)
    for python, http in (
        (r"^if_absent with if_version", "If-None-Match with If-Match"),
        (r"(was never written\)), or None$", r"\1"),
        (r"; delete_timeline deletes", "; DELETE of the path without /items deletes"),
        (r" is a str: pass (?=a timestamp)", " is not a time: pass "),
        (r"(?:an item, )?a timestamp \(int\), a datetime with a time zone,", "an integer in the table's unit,"),
        (r"pass an int from", "pass an integer from"),
        (r"a mark as text, a version, a mapping from owner to either, or None", "a mark, a version, or nothing"),
        (r"^owners is empty: pass at least one", "no owner is named: pass at least one `owner`"),
    )
]


def in_http_terms(error: TimeTierError, *, has_if_match: bool) -> TimeTierError:
    """Return a copy of an error with its messages rewritten. Other calls of the same batch may share the original."""
    condition = r'If-Match: "\1"' if has_if_match else r"unchanged_since=\1"
    message, fields = _IF_VERSION.sub(condition, error.message), dict(error.fields)
    for python, http in _PHRASES:
        message = python.sub(http, message)
    if results := fields.get("results"):
        fields["results"] = [
            in_http_terms(one, has_if_match=has_if_match) if isinstance(one, TimeTierError) else one for one in results
        ]
    return type(error)(message, **fields)
