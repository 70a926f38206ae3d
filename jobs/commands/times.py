"""Times as arguments of commands, and the question about one that seems to be in the wrong unit."""

from __future__ import annotations

from typing import Any

import click

from ...cluster.errors import InvalidRequest
from ...cluster.iso_times import EXAMPLES, iso_ns
from .common import note

yes_option = click.option("--yes", is_flag=True, help="Don't ask if a timestamp looks like another unit.")


class _Time(click.ParamType):
    """A timestamp, or an ISO date or time. That stays a text: its timestamp depends on the unit of the table."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        try:
            return int(value)
        except ValueError:
            text = str(value)
        try:
            time_ns = iso_ns(text, "time")
        except InvalidRequest as error:
            self.fail(error.message.removeprefix("time="), param, ctx)
        if time_ns is None:
            self.fail(f"{text!r} is not a timestamp (an integer) or an ISO date such as {EXAMPLES}", param, ctx)
        return text


TIME = _Time()


def confirm_units(doubts: list[str], question: str, *, yes: bool, as_json: bool) -> None:
    """Tell the doubts about units, if there are any, and ask whether to go on. Raises Abort or UsageError if not."""
    if not doubts:
        return
    if as_json and not yes:
        raise click.UsageError(f"{doubts[0]}. To use it as it is, --json requires --yes")
    note("\n".join(f"timetier: {doubt}" for doubt in doubts))
    if not yes:
        click.confirm(f"{question} (--yes skips this question)", abort=True, err=True)
