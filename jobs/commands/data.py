"""Commands for single items and timelines: put, get, timeline, delete."""

from __future__ import annotations

import os
from typing import IO, TYPE_CHECKING, Any

import click

from ...cluster.base.support import formatting
from ...cluster.errors import Corrupt, InvalidRequest, Unavailable
from ..time_argument import TIME
from .common import ClusterOptions, bytes_text, cluster_options, note, one_line, results, show, table_option

if TYPE_CHECKING:
    from ...cluster.access.requests.pages import Page
    from ...cluster.api.client.sync_store import Table
    from ...cluster.model.timelines.packed_items import Item

id_option = click.option(
    "--id", "item_id", default="", help="Id that distinguishes items with the same timestamp.  [default: empty]"
)
if_version_option = click.option(
    "--if-version", type=int, help="Write only if the timeline is at this version; 0: if it was never written."
)
_PAGE_ITEMS = 1_000


@click.command()
@click.argument("owner")
@click.argument("timestamp", type=TIME)
@click.argument("value", required=False)
@click.option("--file", "source", type=click.File("rb"), help="Read the value from a file; - for standard input.")
@id_option
@if_version_option
@table_option
@cluster_options
def put(
    owner: str,
    timestamp: int | str,
    value: str | None,
    source: IO[bytes] | None,
    item_id: str,
    if_version: int | None,
    table: str,
    cluster: ClusterOptions,
) -> None:
    """Write one item to the timeline of an owner.

    TIMESTAMP, like every time that a command takes, is an integer in the table's unit (microseconds since 1970 by
    default), or an ISO date or time such as 2024-01-15 or 2024-01-15T09:30:00+01:00. A date is in UTC, and a time
    of day needs a zone. Put `--` before a negative one. Prints the new version of the timeline.
    """
    if (value is None) == (source is None):
        raise click.UsageError("pass the value either as VALUE or by --file")
    from ...cluster.model.keys import MAX_LARGE_VALUE_BYTES, PlainId

    data = os.fsencode(value) if value is not None else source.read(MAX_LARGE_VALUE_BYTES + 1) if source else b""
    with cluster.open() as store:
        version = store.table(table).put(
            os.fsencode(owner), timestamp, data, id=PlainId(os.fsencode(item_id)), if_version=if_version
        )
    show({"version": version}, f"version {version}", as_json=cluster.as_json)


@click.command()
@click.argument("owner")
@click.argument("timestamp", type=TIME)
@click.option("--raw", is_flag=True, help="Print the unchanged bytes of the value, even to a terminal.")
@id_option
@table_option
@cluster_options
def get(
    owner: str,
    timestamp: int | str,
    raw: bool,
    item_id: str,
    table: str,
    cluster: ClusterOptions,
) -> int:
    """Print the value of one item.

    TIMESTAMP is as in `timetier put`. Text is printed with a newline, and escaped on a terminal; other bytes as base64.
    The exit status is 1 if there is no such item.
    """
    if raw and cluster.as_json:
        raise click.UsageError("--raw and --json can't be combined")
    with cluster.open() as store:
        item = store.table(table).get(os.fsencode(owner), timestamp, id=os.fsencode(item_id))
    if item is None:
        if cluster.as_json:
            show({"found": False}, "", as_json=True)
        else:
            note("timetier: no such item")
        return 1
    if raw:
        results().buffer.write(item.value)
    else:
        show({"found": True, **_item_fields(item)}, bytes_text(item.value), as_json=cluster.as_json)
    return 0


@click.command()
@click.argument("owner")
@click.option("--limit", default=20, show_default=True, type=click.IntRange(1, 10_000), help="Maximum number of items.")
@click.option("--before", metavar="TIME", help="Print only items older than this timestamp, ISO date or page token.")
@click.option("--all", "everything", is_flag=True, help="Print all items; --limit is ignored.")
@table_option
@cluster_options
def timeline(
    owner: str,
    limit: int,
    before: str | None,
    everything: bool,
    table: str,
    cluster: ClusterOptions,
) -> None:
    """Print the items of a timeline, newest first.

    Each line has timestamp, id and value, separated by tabs. Tabs, line breaks and backslashes in ids and values are
    escaped (\\t, \\n, \\\\); on a terminal all control characters are. If there are older items, the page token
    for --before is printed to stderr.
    """
    with cluster.open() as store:
        opened = store.table(table)
        bounds = bounds_of(opened, before=before)
        page = opened.timeline(os.fsencode(owner), limit=_PAGE_ITEMS if everything else limit, **bounds)
        if everything:
            page = _rest(opened, os.fsencode(owner), page)
    items = [_item_fields(item) for item in page.items]
    lines = [f"{item.timestamp}\t{cell(item.id)}\t{cell(item.value)}" for item in page.items]
    if cluster.as_json or lines:
        show({"version": page.version, "items": items, "next": page.next}, "\n".join(lines), as_json=cluster.as_json)
    if not cluster.as_json:
        older = f"; older ones: --before {page.next}" if page.next else ""
        note(f"version {page.version}, {formatting.count(len(items), 'item')}{older}")


@click.command()
@click.argument("owner")
@click.argument("timestamp", type=TIME, required=False)
@click.option("--all", "everything", is_flag=True, help="Delete the whole timeline.")
@click.option("--since", metavar="TIME", help="Delete all items from this timestamp, ISO date or page token on.")
@click.option("--after", metavar="TIME", help="Delete all items newer than this timestamp, ISO time or page token.")
@click.option("--before", metavar="TIME", help="Delete all items older than this; with --since, those in between.")
@click.option("--keep-last", type=int, metavar="N", help="Delete all but the newest N items.")
@click.option("--must-exist", is_flag=True, help="If there is nothing to delete, write nothing and exit with status 1.")
@id_option
@if_version_option
@table_option
@cluster_options
def delete(
    owner: str,
    timestamp: int | str | None,
    everything: bool,
    since: str | None,
    after: str | None,
    before: str | None,
    keep_last: int | None,
    must_exist: bool,
    item_id: str,
    if_version: int | None,
    table: str,
    cluster: ClusterOptions,
) -> None:
    """Delete one item, a range of items, or a whole timeline.

    Says how many items were there just before, and prints the new version of the timeline. Finding nothing is no error.
    """
    from ...cluster.api.client.owner_erasure import if_quick

    is_span = any(option is not None for option in (since, after, before, keep_last))
    if [timestamp is not None, everything, is_span].count(True) != 1 or (timestamp is None and item_id):
        raise click.UsageError(
            "pass TIMESTAMP (and --id), or --all, or some of --since, --after, --before and --keep-last"
        )
    with cluster.open() as store:
        opened, name = store.table(table), os.fsencode(owner)
        bounds = bounds_of(opened, since=since, after=after, before=before)
        if timestamp is None:
            found = store.run(if_quick(opened.asynchronous.count(name, **bounds)))
            if found is None and must_exist:  # there are many, or this raises the cause
                found = None if opened.timeline(name, limit=1, **bounds).items else 0
            total, found = found, None if found is None else max(0, found - (keep_last or 0))
        else:
            found = _count_item(opened, name, timestamp, os.fsencode(item_id), is_needed=must_exist)
        nothing = (
            f"nothing was deleted: owner {owner!r} has no {'item' if everything else 'such item'} in table {table!r}"
        )
        if found == 0 and must_exist:
            raise InvalidRequest(nothing)
        if is_span:
            version = opened.delete_range(name, **bounds, keep_last=keep_last, if_version=if_version)
            if keep_last and total and found:  # items that are dated ahead have stayed too
                left = store.run(if_quick(opened.asynchronous.count(name, **bounds)))
                if left is not None and opened.timeline(name, limit=1).version == version:
                    found = max(0, total - left)
                if found == 0 and must_exist:
                    raise InvalidRequest(nothing)
        elif timestamp is None:
            version = opened.delete_timeline(name, if_version=if_version)
        else:
            has_id = click.get_current_context().get_parameter_source("item_id") != click.core.ParameterSource.DEFAULT
            version = opened.delete(name, timestamp, id=os.fsencode(item_id) if has_id else None, if_version=if_version)
    if found == 0:
        note(f"timetier: {nothing}")
    elif not cluster.as_json:
        note("deleted, without a count of the items" if found is None else f"deleted {formatting.count(found, 'item')}")
    show({"version": version, "items": found}, f"version {version}", as_json=cluster.as_json)


def _count_item(opened: Table, owner: bytes, timestamp: int | str, item_id: bytes, *, is_needed: bool) -> int | None:
    try:
        return int(opened.get(owner, timestamp, id=item_id) is not None)
    except Corrupt:  # it is there
        return 1
    except Unavailable:
        if is_needed:
            raise
        return None


def _item_fields(item: Item) -> dict[str, Any]:
    return {
        "timestamp": item.timestamp,
        **formatting.text_fields("id", item.id),
        **formatting.text_fields("value", item.value),
        "version": item.version,
        "written_us": item.written_us,
    }


def cell(value: bytes) -> str:
    return one_line(bytes_text(value).replace("\\", "\\\\"))


def bounds_of(opened: Table, **given: str | None) -> dict[str, Any]:
    """Parse the options that bound a span. Raises InvalidRequest."""
    from ...cluster.api.client.table import unit_of

    bounds = {name: _bound(text) for name, text in given.items()}
    unit_of(opened.asynchronous).check_no_dates(**bounds)
    return bounds


def _bound(before: str | None) -> str | int | None:
    """Parse a bound: a timestamp, or else an ISO date or a page token, which the client distinguishes.

    No token looks like a number: each encodes data that ends in the bytes 00 01, so its last character is A, B, E or Q.
    """
    try:
        return None if before is None else int(before)
    except ValueError:
        return before


def _rest(opened: Table, owner: bytes, page: Page) -> Page:
    from ...cluster.access.requests.pages import Page

    items = list(page.items)
    while page.next is not None:
        page = opened.timeline(owner, limit=_PAGE_ITEMS, before=page.next)
        items += page.items
    return Page(items, page.version, None)
