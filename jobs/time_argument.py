"""The type of command-line arguments that take a time: a timestamp, or an ISO date or time."""

from __future__ import annotations

import contextlib

import click

from ..cluster.base.support.iso_times import EXAMPLES, iso_ns
from ..cluster.errors import InvalidRequest


def time(text: str) -> int | str:
    """Parse a timestamp, or check an ISO date or time. A date stays text: its value depends on the table's unit."""
    with contextlib.suppress(ValueError):
        return int(text)
    try:
        time_ns = iso_ns(text, "time")
    except InvalidRequest as error:
        raise click.BadParameter(error.fields["problem"]) from None
    if time_ns is None:
        raise click.BadParameter(f"{text!r} is not a timestamp (an integer) or an ISO date such as {EXAMPLES}")
    return text


TIME = click.types.FuncParamType(time)
