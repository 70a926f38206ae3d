"""The command that answers an erasure request: it deletes an owner, purges, and looks at the backups."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

import click

from ...cluster.errors import InvalidRequest, TimeTierError
from ...cluster.support import formatting
from .common import ClusterOptions, absolute_uri, cluster_options, note, one_line, progress, run_async, show
from .sink import follow_sink

if TYPE_CHECKING:
    from ...cluster.backup.owner_search import OwnerSearch
    from ...cluster.config.model import Config

_MOST_LINES = 20  # of what could not be checked in one folder


@dataclass(slots=True)
class _Result:
    """What an erasure has done.

    `items`: by each table in which the owner has or had a timeline, how many it had; None if that could not be told.
    `obstacles`: to the purge. `unchecked`: why the cluster may have further items. `searches`: of each folder of
    backups. `backups_uri`, `backups`: the first of these, and what was found there. `backups_error`: of any.
    `kept_files`: by storage node, the damaged files that it keeps, and that may have the items.
    `unrecorded`: by folder of backups, why it has not got the record of the erasure yet.
    `tables`: those that were chosen, if any. `kept`: like `items`, for the others in which the owner has items.
    """

    items: dict[str, int | None]
    backups_uri: str | None = None
    purged: bool = False
    obstacles: list[str] = field(default_factory=list)
    backups: list[str] = field(default_factory=list)
    backups_error: str = ""
    unchecked: list[str] = field(default_factory=list)
    searches: list[OwnerSearch] = field(default_factory=list)
    kept_files: dict[str, list[str]] = field(default_factory=dict)
    unrecorded: dict[str, str] = field(default_factory=dict)
    tables: list[str] | None = None
    kept: dict[str, int | None] = field(default_factory=dict)


@click.command()
@click.argument("owner")
@click.option("--table", "chosen", metavar="NAME", multiple=True, help="Erase from this table only. Can be repeated.")
@click.option("--all-tables", is_flag=True, help="Erase from all tables; the default unless OWNER is a number.")
@click.option(
    "--backups", metavar="URI", help="Folder of backups to search and to leave the record in, besides backup.uri."
)
@click.option("--no-purge", is_flag=True, help="Leave the bytes to a later purge, or to erase_within.")
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@cluster_options
def erase(
    owner: str,
    chosen: tuple[str, ...],
    all_tables: bool,
    backups: str | None,
    no_purge: bool,
    yes: bool,
    cluster: ClusterOptions,
) -> int:
    """Erase an owner's data from all or some tables, and from files.

    Deletes the timeline of OWNER in every table, leaves a record in each folder of backups that keeps it out of
    restores, purges as `timetier sink --purge` does, and names the backups that may still have the data. It first shows
    what it has found, and asks. The exit status is 1 if no table ever had this owner, the purge fails, the owner was
    written meanwhile, a node keeps a damaged file, or anything could not be checked. Repeating it is safe.

    With --table, the owner's items in other tables stay, also in restores, and the command names those tables.
    """
    from ...cluster.client.owner_erasure import checked_tables, is_numbered, needs_tables

    if chosen and all_tables:
        raise click.UsageError("pass --table or --all-tables, not both")
    if not (chosen or all_tables) and is_numbered(os.fsencode(owner)):
        raise needs_tables(os.fsencode(owner), "pass --table for each table to erase from, or --all-tables")
    tables = checked_tables(chosen or None)
    if not yes and (cluster.as_json or not sys.stdin.isatty()):
        raise click.UsageError(
            f"this would delete the data of {owner!r} for ever: with --json, or without a terminal, it requires --yes"
        )
    backups = None if backups is None else absolute_uri(backups)
    cluster.reach()
    name = os.fsencode(owner)
    loss, kept_files = run_async(_find_damage(cluster.namespace))
    if loss:
        note(f"timetier: no purge is possible: {one_line(loss)}")
    result, config = run_async(_find(cluster.namespace, name, tables))
    result.kept_files = kept_files
    uris = [uri for uri in (backups, config.backup.uri) if uri is not None]
    if not result.items:
        _search_backups(name, tables, uris, result)
        which = "no table of the cluster" if tables is None else "none of these tables"
        said = f"nothing was erased: {which} names the owner {owner!r}. Check the name"
        raise InvalidRequest("; ".join([said, *_kept_lines(owner, result), *result.unchecked, *_backup_lines(result)]))
    if not yes:
        staying = f" (its {_items_text(result.kept)} will stay)" if result.kept else ""
        note(f"{owner!r} has {_items_text(result.items)}{staying}")
        click.confirm("erase them for ever?", abort=True, err=True)
    versions = run_async(_delete(cluster.namespace, name, list(result.items), of_all_tables=tables is None))
    result.unrecorded = run_async(_leave_records(cluster.namespace, backups))
    if loss and not no_purge:
        result.obstacles = [loss]
    elif not no_purge:
        _purge(cluster.namespace, result)
    _search_backups(name, tables, uris, result)
    result.unchecked = _look_again(cluster.namespace, name, tables, versions)
    show(asdict(result), _text(owner, result, config), as_json=cluster.as_json)
    return 1 if result.obstacles or result.backups_error or result.unchecked or result.kept_files else 0


async def _find_damage(namespace: str) -> tuple[str, dict[str, list[str]]]:
    """Return the loss that holds up a purge, or "", and `_Result.kept_files`."""
    from ...actors.client.connection import connect_async
    from ...cluster.admin.kept_files import find_kept_files
    from ...cluster.admin.lasting_losses import lasting_loss
    from ...cluster.scripting.drive import drive

    async with await connect_async(namespace=namespace) as store:
        topology = store.view.routing.topology
        return await drive(lasting_loss(topology), store.carrier), await drive(find_kept_files(topology), store.carrier)


async def _find(
    namespace: str, owner: bytes, tables: list[str] | None, deleted: dict[str, int] | None = None
) -> tuple[_Result, Config]:
    """Count the owner's items. After the deletion, skip the timelines that are still at the versions in `deleted`."""
    from ...actors.client.connection import connect_async
    from ...cluster.client.owner_erasure import plan_erasure

    async with await connect_async(namespace=namespace) as store:
        found = await plan_erasure(store, owner, tables, deleted)
        result = _Result(dict(found), tables=tables, kept=found.kept)
        outdated = (await store.router_call("status")).get("outdated_folders", {})
        if nodes := sorted({node for some in outdated.values() for node in some}):
            result.unchecked.append(
                f"no purge reaches the outdated folders of {', '.join(nodes)}: see `timetier status`"
            )
        return result, store.config


async def _delete(namespace: str, owner: bytes, tables: list[str], *, of_all_tables: bool) -> dict[str, int]:
    from ...actors.client.connection import connect_async
    from ...cluster.client.owner_erasure import delete_owner

    def on_wait(most_s: float) -> None:
        most = formatting.seconds(most_s)
        note(f"waiting for the workers of consumer groups to drop what they have read: at most {most}")

    async with await connect_async(namespace=namespace) as store:
        return await delete_owner(store, owner, tables, on_wait, of_all_tables=of_all_tables)


async def _leave_records(namespace: str, given: str | None) -> dict[str, str]:
    """Return `_Result.unrecorded`. This process may have drives and credentials that the Router lacks."""
    from ...actors.client.connection import connect_async
    from ...cluster.backup.erasure_folders import RecordFolders
    from ...cluster.backup.redacted_uri import RedactedUri
    from ...cluster.catalog.erasure_records import OUTSIDE_S, THE_ROUTER
    from ...cluster.client.owner_erasure import spread_erasures

    async with await connect_async(namespace=namespace) as store:
        lacking = await spread_erasures(store)
        if not lacking and given is None:
            return {}
        try:
            here = await RecordFolders().update(store.view, store.carrier, store.config.backup.uri, OUTSIDE_S, given)
        except TimeTierError as error:
            return lacking | ({} if given is None else {"--backups": error.message})
        named = "" if given is None else RedactedUri(given).usable
        if THE_ROUTER in lacking:
            return here | {THE_ROUTER: lacking[THE_ROUTER]}
        return {uri: why for uri, why in here.items() if uri in lacking or uri == named}


def _look_again(namespace: str, owner: bytes, tables: list[str] | None, deleted: dict[str, int]) -> list[str]:
    """Return `_Result.unchecked`. A purge takes long, and an application may still write for the owner."""
    try:
        found, _ = run_async(_find(namespace, owner, tables, deleted))
    except TimeTierError as error:
        return [f"whether the owner was written again could not be checked: {error.message}"]
    if written := {table: items for table, items in found.items.items() if items != 0}:
        found.unchecked.append(f"the owner was written again, and has {_items_text(written)}: stop that, and repeat")
    return found.unchecked


def _purge(namespace: str, result: _Result) -> None:
    from ...actors.router.sink_jobs import SinkOptions

    try:
        with progress("purging, buckets") as advance:
            run = run_async(follow_sink(namespace, SinkOptions(purge=True, keep_changes=True), advance))
    except TimeTierError as error:
        result.obstacles = [error.message]
        return
    result.purged = bool(run.get("purged"))
    if result.purged:
        result.kept_files = run.get("kept_files", {})
    else:
        reasons = [*run.get("errors", ()), *run.get("erasure_waits_for", ())]
        result.obstacles = reasons or [f"the run {run['id']} of the sink has ended as {run['state']}"]


def _search_backups(owner: bytes, tables: list[str] | None, uris: list[str], result: _Result) -> None:
    from ...cluster.backup.owner_search import OwnerSearch, search_owner
    from ...cluster.backup.redacted_uri import RedactedUri
    from ...cluster.backup.target import Target

    for uri in dict.fromkeys(uris):
        try:
            result.searches.append(search_owner(Target.of(uri), owner, tables))
        except TimeTierError as error:
            result.searches.append(OwnerSearch(RedactedUri(uri).shown, unchecked=[error.message]))
    if result.searches:
        result.backups_uri, result.backups = result.searches[0].uri, result.searches[0].found
        result.backups_error = "; ".join(f"{one.uri}: {one.unchecked[0]}" for one in result.searches if one.unchecked)


def _items_text(items: dict[str, int | None]) -> str:
    return ", ".join(
        f"{'uncounted items' if found is None else formatting.count(found, 'item')} in table {table}"
        for table, found in items.items()
    )


def _text(owner: str, result: _Result, config: Config) -> str:
    from ...cluster.admin.kept_files import describe_kept
    from ...cluster.catalog.erasure_records import describe_lacking

    lines = [f"deleted from {owner!r}: {_items_text(result.items)}"]
    if result.purged:
        files = "no file but those below" if result.kept_files else "no file of the cluster"
        lines.append(f"{files} has these items any more")
        lines.append("  the owner's name stays; logs and RocksDB's MANIFEST, which may quote ids, were not read")
        keys_for = formatting.duration(config.storage.keys_for)
        lines.append(f"  an append with an idempotency key leaves its time and its id for {keys_for}")
    elif result.obstacles:
        lines.append("no read returns these items, but files may still have them: the purge has failed")
        lines += [f"  {obstacle}" for obstacle in result.obstacles]
    else:
        lines.append("no read returns these items; files keep them until `timetier sink --purge`, or erase_within")
    lines += _kept_lines(owner, result) + describe_kept(result.kept_files) + describe_lacking(result.unrecorded)
    return "\n".join(map(one_line, [*lines, *result.unchecked, *_backup_lines(result)]))


def _kept_lines(owner: str, result: _Result) -> list[str]:
    return [f"{owner!r} still has {_items_text(result.kept)}"] if result.kept else []


def _backup_lines(result: _Result) -> list[str]:
    if not result.searches:
        return ["no backups were searched: the configuration has no backup.uri, and --backups was not given"]
    lines = []
    for search in result.searches:
        if search.found:
            lines.append(f"backups in {search.uri} that may still have them: {', '.join(search.found)}")
        lines += [f"not checked in {search.uri}: {why}" for why in search.unchecked[:_MOST_LINES]]
        if len(search.unchecked) > _MOST_LINES:
            lines.append(f"  and {len(search.unchecked) - _MOST_LINES:,} more, which --json lists")
        if not (search.found or search.unchecked):
            what = "this owner in these tables" if result.tables else "this owner"
            lines.append(f"no backup in {search.uri} has {what} ({formatting.count(search.read, 'backup')} read)")
    return lines
