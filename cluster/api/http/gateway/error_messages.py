"""Words errors for HTTP clients, naming headers and parameters instead of Python arguments (*pure*).

An error that needs other words says why in its field `reason`. `given` is the refused argument with its value, and
`position`, such as `item 3`, the part of the call that has it.
"""

from __future__ import annotations

from typing import NamedTuple

from ....access.requests.batch import conflict_text
from ....access.requests.table_unit import TO_COPY, TO_NAME
from ....base.support.iso_times import EXAMPLES
from ....errors import TimeTierError, VersionConflict, WriteManyError

_TIMES = f"an integer in the table's unit, or an ISO date such as {EXAMPLES}"
_SENTENCES = {
    "not a version": "{condition}: pass a version (0: the timeline was never written)",
    "several timelines": "{condition} with items of several timelines: each has its own versions, so make one call "
    "for each",
    "two conditions": "If-None-Match with If-Match: pass one of them",
    "no range": "pass since, after, before or keep_last; DELETE of the path without /items deletes a whole timeline",
    "not a time": "{given} is not a time: pass " + _TIMES,
    "not a bound": "{given} is not a page token or a time: pass the `next` of a page, " + _TIMES,
    "not a mark": "{given}: pass a mark, a version, or nothing to begin with the next change",
    "no owners": "no owner is named: pass at least one `owner`",
}
_ADVICE = {
    TO_COPY: "To copy items that are stored with such timestamps, pass any_unit=true",
    TO_NAME: "To name an item that is stored with this timestamp, pass its id too, also if that is empty, as `id`, or "
    "as `before_id` and the like where the route has them",
}


class Condition(NamedTuple):
    """The version on which a write depends, and how the request has said that, such as `If-Match: "7"`."""

    version: int
    text: str


def in_http_terms(error: TimeTierError, condition: Condition | None) -> TimeTierError:
    """Return a copy of an error in the words of HTTP. Other calls of the same batch may share the original."""
    message, fields = _message(error, condition), dict(error.fields)
    if results := fields.get("results"):
        fields["results"] = [
            in_http_terms(one, condition) if isinstance(one, TimeTierError) else one for one in results
        ]
        if isinstance(error, WriteManyError):  # its message quotes the first error
            message = WriteManyError.of(fields["results"]).message
    return type(error)(message, **fields)


def _message(error: TimeTierError, condition: Condition | None) -> str:
    fields = error.fields
    if condition is not None and isinstance(error, VersionConflict) and "version" in fields:
        return conflict_text("the timeline", error.version, condition.version, condition.text)
    if (template := _SENTENCES.get(fields.get("reason", ""))) is None:
        return error.message.replace(advice, _ADVICE[advice]) if (advice := fields.get("advice")) else error.message
    sentence = template.format(condition=condition and condition.text, given=fields.get("given"))
    return f"{fields['position']}: {sentence}" if "position" in fields else sentence
