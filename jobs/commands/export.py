"""The command that writes the items of a table to a file."""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Iterable
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from ..time_argument import TIME
from .common import ClusterOptions, cluster_options, note, progress, results, show, warn

if TYPE_CHECKING:
    from ...cluster.access.datasets.whole_table import Selection
    from ...cluster.api.client.sync_store import Table

_ATTEMPTS = 3  # if tasks are killed
_ENDINGS = {".parquet": "parquet", ".jsonl": "jsonl", ".ndjson": "jsonl", ".csv": "csv"}


@click.command()
@click.argument("table")
@click.argument("uri")
@click.option("--owner", "owners", multiple=True, help="Only this owner; repeatable.")
@click.option("--since", type=TIME, metavar="TIME", help="Only items from this timestamp or ISO date on.")
@click.option("--after", type=TIME, metavar="TIME", help="Only items newer than this; a bare date counts as --since.")
@click.option("--before", type=TIME, metavar="TIME", help="Only items older than this timestamp or ISO date.")
@click.option(
    "--written-since",
    type=TIME,
    metavar="TIME",
    help="Only items written or replaced from this ISO date, or microseconds since 1970, on. It shows no deletions.",
)
@click.option(
    "--format",
    "given_format",
    type=click.Choice(["parquet", "jsonl", "csv"]),
    help="Format of the file.  [default: from its name; jsonl for -]",
)
@click.option("--overwrite", is_flag=True, help="Replace the file if it exists.")
@cluster_options
def export(
    table: str,
    uri: str,
    owners: tuple[str, ...],
    since: int | str | None,
    after: int | str | None,
    before: int | str | None,
    written_since: int | str | None,
    given_format: str | None,
    overwrite: bool,
    cluster: ClusterOptions,
) -> int:
    """Write a table to a Parquet, JSON lines or CSV file.

    URI is a .parquet, .jsonl or .csv file, local or any that pyarrow can open, such as s3://bucket/events.parquet; or -
    for standard output. The file appears complete or not at all.

    It has each item of all tiers once, in no order, with all that was written before the command began. At the end the
    command prints the `timetier load` that loads the file back byte for byte.

    It also prints the --written-since for a next export that misses no write. That time lies two hours back, so the two
    files may have items in common.
    """
    if not uri:
        raise click.UsageError("URI is empty: pass a file, or - for standard output")
    if uri == "-" and cluster.as_json:
        raise click.UsageError("--json needs a file as URI: with - standard output has the items")
    if uri == "-" and given_format == "parquet" and results().isatty():
        raise click.UsageError("Parquet is not for a terminal: pass a file as URI, or redirect the output")
    from ...cluster.access.catalog.table_drop import require_table
    from ...cluster.api.client.table import access_to
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.infra.scripting.subtasks import Connection, Runner, TaskLost
    from ..export import FORMATS, ExportFile, Tally
    from ..export_increments import next_written_since, read_group_clocks, why_early, written_span
    from ..export_subtasks import ExportOrder, exported_pieces

    file = None if uri == "-" else ExportFile(uri, overwrite=overwrite)  # before the working directory changes
    by_name = _ENDINGS.get(file.ending) if file else None
    if file:
        file.check()
        if not (given_format or by_name):
            raise click.UsageError(f"{file.uri} ends in none of {', '.join(_ENDINGS)}: pass such a name, or --format")
    file_format = given_format or by_name or "jsonl"
    tally = Tally()
    with cluster.open() as store:
        source = store.table(table)
        selection = _selection(source, owners, since, after, before)
        access = access_to(source.asynchronous)
        store.run(drive(require_table(access.view, table), access.transport))  # with a `default_table` any name opens
        clocks = store.run(drive(read_group_clocks(access.view, table, selection), access.transport))  # before any item
        selection = selection._replace(written=written_span(written_since, clocks))
        following = next_written_since(clocks)
        if written_since is not None and (reason := why_early(clocks)):
            warn(reason)
        order = ExportOrder(table, source.policy, selection, file_format)
        # a task that is killed could not take back its output
        runner = Runner(Connection(access.view, access.transport))
        if file and not owners and isinstance(connected := source.asynchronous.store, ClusterStore):
            runner = store.run(connected.runner(warn))
        # On a terminal the items would tear the bar.
        is_shown = file is None and results().isatty()
        with nullcontext(lambda done, total: None) if is_shown else progress("exporting buckets") as advance:
            for attempts_left in reversed(range(_ATTEMPTS)):
                try:
                    with closing(exported_pieces(order, runner, store.run, tally, advance)) as pieces:
                        joined = FORMATS[file_format].join(pieces)
                        size = file.write(joined) if file else _print(joined)
                    break
                except TaskLost as error:
                    if not attempts_left:
                        raise
                    warn(f"{error.message}: the export begins again")
        per_second = source.policy.per_second
    name = file.uri if file else "-"
    load = _load_command(
        name, table, file_format, per_second, tally.longest_value, cluster, name_format=file_format != by_name
    )
    text = (
        f"exported {formatting.count(tally.items, 'item')}, {formatting.size(size)}\n"
        f"to export later writes: --written-since {following}\n"
        f"to load the items again:\n{load}"
    )
    if file:
        result = {"uri": name, "format": file_format, "items": tally.items, "bytes": size, "load": load}
        show(result | {"next_written_since": following}, text, as_json=cluster.as_json)
    else:
        note(text)
    return 0


def _selection(table: Table, owners: tuple[str, ...], *bounds: int | str | None) -> Selection:
    """Return what the options select. The `bounds` since, after and before mean what they do in a read."""
    from ...cluster.access.datasets.whole_table import Selection
    from ...cluster.api.client.bounds import lies_outside, span_to_read
    from ...cluster.api.client.table import unit_of
    from ...cluster.model.keys import owner_bytes
    from ...cluster.model.timelines.deleted_spans import DeletedSpan

    unit = unit_of(table.asynchronous)
    low, high = span_to_read(unit, *bounds)
    unit.check_no_dates(**dict(zip(("since", "after", "before"), bounds, strict=True)))
    if lies_outside(low, high) or b"" < high <= low:
        raise click.UsageError("no time lies within these bounds, of which only --since is included")
    oldest, newest = DeletedSpan(low, high, 0).instants
    return Selection(frozenset(owner_bytes(os.fsencode(owner)) for owner in owners) or None, oldest, newest)


def _print(pieces: Iterable[bytes]) -> int:
    """Write to stdout, and return the number of bytes."""
    out, size = results(), 0
    for piece in pieces:
        size += len(piece)
        if out.isatty():
            show({}, piece.decode().replace("\r\n", "\n").removesuffix("\n"), as_json=False)
        else:
            out.buffer.write(piece)
    out.flush()  # an error must come before the report
    return size


def _load_command(
    name: str,
    table: str,
    file_format: str,
    per_second: int,
    longest_value: int,
    cluster: ClusterOptions,
    *,
    name_format: bool,
) -> str:
    """Return the command that loads the file; it leaves nothing to be detected."""
    from ..loading.options import MAX_RECORD_MB
    from ..loading.time_numbers import EPOCH_UNITS

    record_mb = 4 * math.ceil(longest_value / (1 << 20))  # CSV may have a value with doubled quotes, and in base64
    options = {
        "--table": table,
        "--owner": "owner",
        "--time": "timestamp",
        "--id": "id",
        "--value": "value",
        "--time-unit": next(unit for unit, count in EPOCH_UNITS.items() if count == per_second),
        "--format": file_format if name_format else None,
        "--encoding": None if file_format == "parquet" else "utf-8",
        "--max-record-mb": record_mb if file_format != "parquet" and record_mb > MAX_RECORD_MB else None,
        "--data-dir": cluster.data_dir,
        "--address": cluster.address,
        "--namespace": cluster.given_namespace,
    }
    words = [str(word) for option, value in options.items() if value for word in (option, value)]
    return shlex.join(["timetier", "load", name, *words])
