"""The command that counts and sums the items of timelines by period."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any

import click

from ...cluster.base.support import formatting
from .common import ClusterOptions, cluster_options, note, show, table_option
from .data import bounds_of, cell

if TYPE_CHECKING:
    from ...cluster.api.client.aggregates.results import Period
    from ...cluster.model.placement.topology import TablePolicy

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@click.command()
@click.argument("owners", nargs=-1, required=True, metavar="OWNER...")
@click.option("--every", metavar="PERIOD", help="day, month, or a duration such as 15m.  [default: one period]")
@click.option("--zone", metavar="NAME", help="Time zone of days and months, such as Europe/Berlin.  [default: UTC]")
@click.option("--since", metavar="TIME", help="Only items from this timestamp or ISO date on.")
@click.option("--before", metavar="TIME", help="Only items older than this.")
@click.option("--field", "fields", multiple=True, metavar="NAME", help="A field of JSON values; may be repeated.")
@click.option("--count-bad", is_flag=True, help="Count values that are no numbers, instead of failing.")
@table_option
@cluster_options
def aggregate(
    owners: tuple[str, ...],
    every: str | None,
    zone: str | None,
    since: str | None,
    before: str | None,
    fields: tuple[str, ...],
    count_bad: bool,
    table: str,
    cluster: ClusterOptions,
) -> None:
    """Count items by owner and period, and sum their fields.

    After a heading, each line has an owner, the start of a period, its number of items, and the figures of each field,
    separated by tabs. Periods without items are left out. Names are escaped as in `timetier timeline`.
    """
    from ...cluster.api.client.aggregates.query import zone_named
    from ...cluster.api.client.aggregates.results import FieldSummary
    from ...cluster.model.keys import owner_bytes

    with cluster.open() as store:
        opened = store.table(table, bad_values="return" if count_bad else "raise")
        bounds, policy = bounds_of(opened, since=since, before=before), opened.policy
        periods = opened.aggregate(map(os.fsencode, owners), every=every, zone=zone, fields=fields, **bounds)
    if cluster.as_json:
        show({"periods": list(map(_fields, periods))}, "", as_json=True)
        return
    figures, shown_zone = FieldSummary._fields[: None if count_bad else -1], zone_named(zone or "UTC")
    columns = [f"{cell(field.encode())}_{figure}" for field in dict.fromkeys(fields) for figure in figures]
    lines = [["owner", "start", "count", *columns]]
    for period in periods:
        numbers = [summary.for_json()[figure] for summary in period.fields.values() for figure in figures]
        cells = [cell(owner_bytes(period.owner)), _time(period.start, policy, shown_zone), period.count, *numbers]
        lines.append(["" if one is None else str(one) for one in cells])
    show({}, "\n".join(map("\t".join, lines)), as_json=False)
    note(formatting.count(len(periods), "period"))


def _fields(period: Period) -> dict[str, Any]:
    from ...cluster.model.keys import owner_bytes

    summaries = {field: summary.for_json() for field, summary in period.fields.items()}
    owner = formatting.text_fields("owner", owner_bytes(period.owner))
    return {**owner, "start": period.start, "count": period.count, "fields": summaries}


def _time(start: int | None, policy: TablePolicy, zone: tzinfo) -> str | int | None:
    """Return a start in ISO 8601, where that can say it exactly."""
    if start is None or not policy.has_times or start * 1_000_000 % policy.per_second:
        return start
    try:
        return (_EPOCH + timedelta(microseconds=start * 1_000_000 // policy.per_second)).astimezone(zone).isoformat()
    except OverflowError:
        return start
