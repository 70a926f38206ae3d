"""The command that answers an erasure request: it deletes an owner, purges, and looks at the backups."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from ...cluster.base.support import formatting
from ...cluster.errors import InvalidRequest, TimeTierError
from .common import ClusterOptions, absolute_uri, cluster_options, note, one_line, progress, run_async, show, with_store
from .sink import follow_sink

if TYPE_CHECKING:
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.model.config.model import Config
    from ...cluster.operations.backup.archive.format import KnownFolder
    from ...cluster.operations.backup.upkeep.owner_search import OwnerSearch

_MOST_LINES = 20  # of what could not be checked in one folder


@dataclass(slots=True)
class _Result:
    """What an erasure has done.

    `items`: by each table in which the owner has or had a timeline, how many it had; None if that could not be told.
    `obstacles`: to the purge. `unchecked`: why the cluster may have further items. `searches`: of each folder of
    backups. `backups_uri`, `backups`: the first of these, and what was found there. `backups_error`: of a named one.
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
    "--backups",
    metavar="URI",
    help="Folder of backups to search and to leave the record in, besides the cluster's own.",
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
    what it has found, and asks. The exit status is 1 if no table and no backup has this owner, the purge fails, the
    owner was written meanwhile, a node keeps a damaged file, or backup.uri or --backups could not be checked. Repeating
    it is safe.

    With --table, the owner's items in other tables stay, also in restores, and the command names those tables.
    """
    from ...cluster.api.client.owner_erasure import checked_tables, delete_owner, is_numbered, needs_tables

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
    run = partial(with_store, cluster.namespace)
    loss, kept_files = run(_find_damage)
    if loss:
        note(f"timetier: no purge is possible: {one_line(loss)}")
    config, folders = run(partial(_find_folders, backups))
    try:
        result = run(partial(_find, name, tables))
    except InvalidRequest:  # a table may be misspelt, or in backups only
        in_backups = [table for table in tables or () if any(one.found for one in _search(name, [table], folders))]
        result = run(partial(_find, name, tables, opened=in_backups))
    result.kept_files = kept_files
    if not result.items:
        result.searches = _search(name, tables, folders)
        if not any(one.found or one.unchecked for one in result.searches):
            which = "no table" if tables is None else "none of these tables"
            said = f"nothing was erased: {which} names the owner {owner!r}. Check the name"
            raise InvalidRequest(
                "; ".join([said, *_kept_lines(owner, result), *result.unchecked, *_backup_lines(result)])
            )
    if not yes:
        staying = f" (its {_items_text(result.kept)} will stay)" if result.kept else ""
        note(f"{owner!r} has {_items_text(result.items)}{staying}")
        click.confirm("erase them for ever?", abort=True, err=True)
    versions = run(lambda store: delete_owner(store, name, result.items, tables, _note_wait))
    result.unrecorded = run(partial(_leave_records, backups))
    if loss and not no_purge:
        result.obstacles = [loss]
    elif result.items and not no_purge:
        _purge(cluster.namespace, result)
    result.searches = searches = _search(name, tables, folders) if result.items else result.searches
    result.backups_uri, result.backups = (searches[0].uri, searches[0].found) if searches else (None, [])
    # A folder that the cluster only remembers may be gone for good. It counts if the name may be misspelt.
    is_known = result.items or any(one.found for one in searches)
    needed = [one for one, place in zip(searches, folders, strict=True) if isinstance(place, str) or not is_known]
    result.backups_error = "; ".join(f"{one.uri}: {one.unchecked[0]}" for one in needed if one.unchecked)
    result.unchecked = _look_again(cluster.namespace, name, tables, versions)
    show(asdict(result), _text(owner, result, config), as_json=cluster.as_json)
    return 1 if result.obstacles or result.backups_error or result.unchecked or result.kept_files else 0


async def _find_damage(store: ClusterStore) -> tuple[str, dict[str, list[str]]]:
    """Return the loss that holds up a purge, or "", and `_Result.kept_files`."""
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.operations.admin.kept_files import find_kept_files
    from ...cluster.operations.admin.lasting_losses import lasting_loss

    topology = store.view.routing.topology
    return await drive(lasting_loss(topology), store.transport), await drive(find_kept_files(topology), store.transport)


async def _find_folders(given: str | None, store: ClusterStore) -> tuple[Config, list[KnownFolder | str]]:
    """Return the configuration, and the folders of backups: first the named ones, by their URIs."""
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.operations.backup.archive.destinations import known_folders
    from ...cluster.operations.backup.archive.erasure_folders import by_uri

    named, known = by_uri([given, store.config.backup.uri]), await drive(known_folders(store.view), store.transport)
    return store.config, [*named.values(), *(folder for folder in known if folder.uri not in named)]


async def _find(owner: bytes, tables: list[str] | None, store: ClusterStore, **options: Any) -> _Result:
    """Count the owner's items. `options`: of `plan_erasure`."""
    from ...cluster.api.client.owner_erasure import plan_erasure

    found = await plan_erasure(store, owner, tables, **options)
    result = _Result(dict(found), tables=tables, kept=found.kept)
    outdated = (await store.router_call("status")).get("outdated_folders", {})
    if nodes := sorted({node for some in outdated.values() for node in some}):
        result.unchecked.append(f"no purge reaches the outdated folders of {', '.join(nodes)}: see `timetier status`")
    return result


def _note_wait(most_s: float) -> None:
    most = formatting.seconds(most_s)
    note(f"waiting for the workers of consumer groups to drop what they have read: at most {most}")


async def _leave_records(given: str | None, store: ClusterStore) -> dict[str, str]:
    """Return `_Result.unrecorded`. This process may have drives and credentials that the Router lacks."""
    from ...cluster.access.catalog.erasure_records import OUTSIDE_S, THE_ROUTER
    from ...cluster.api.client.owner_erasure import spread_erasures
    from ...cluster.operations.backup.archive.erasure_folders import RecordFolders, by_uri

    lacking = await spread_erasures(store)
    if not lacking and given is None:
        return {}
    try:
        here = await RecordFolders().update(store.view, store.transport, OUTSIDE_S, store.config.backup.uri, given)
    except TimeTierError as error:
        return lacking | ({} if given is None else {"--backups": error.message})
    if THE_ROUTER in lacking:
        return here | {THE_ROUTER: lacking[THE_ROUTER]}
    return {uri: why for uri, why in here.items() if uri in lacking or uri in by_uri([given])}


def _look_again(namespace: str, owner: bytes, tables: list[str] | None, deleted: dict[str, int]) -> list[str]:
    """Return `_Result.unchecked`. A purge takes long, and an application may still write for the owner."""
    try:
        found = with_store(namespace, partial(_find, owner, tables, deleted=deleted))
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


def _search(owner: bytes, tables: list[str] | None, folders: list[KnownFolder | str]) -> list[OwnerSearch]:
    from ...cluster.operations.backup.archive.erasure_folders import open_folder
    from ...cluster.operations.backup.archive.redacted_uri import RedactedUri
    from ...cluster.operations.backup.upkeep.owner_search import OwnerSearch, search_owner

    def search(place: KnownFolder | str) -> OwnerSearch:
        try:
            return search_owner(open_folder(place), owner, tables)
        except TimeTierError as error:
            return OwnerSearch(
                RedactedUri(place).shown if isinstance(place, str) else place.uri, unchecked=[error.message]
            )

    return list(map(search, folders))


def _items_text(items: dict[str, int | None]) -> str:
    return (
        ", ".join(
            f"{'uncounted items' if found is None else formatting.count(found, 'item')} in table {table}"
            for table, found in items.items()
        )
        or "no items but in backups"
    )


def _text(owner: str, result: _Result, config: Config) -> str:
    from ...cluster.access.catalog.erasure_records import describe_lacking
    from ...cluster.operations.admin.kept_files import describe_kept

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
    elif result.items:
        lines.append("no read returns these items; files keep them until `timetier sink --purge`, or erase_within")
    lines += _kept_lines(owner, result) + describe_kept(result.kept_files) + describe_lacking(result.unrecorded)
    return "\n".join(map(one_line, [*lines, *result.unchecked, *_backup_lines(result)]))


def _kept_lines(owner: str, result: _Result) -> list[str]:
    return [f"{owner!r} still has {_items_text(result.kept)}"] if result.kept else []


def _backup_lines(result: _Result) -> list[str]:
    if not result.searches:
        return ["no backups were searched: the cluster knows no folder of backups, and --backups was not given"]
    lines = []
    for search in result.searches:
        if search.versions:
            lines.append(search.versions)
        if search.found:
            lines.append(f"backups in {search.uri} that may still have them: {', '.join(search.found)}")
        lines += [f"not checked in {search.uri}: {why}" for why in search.unchecked[:_MOST_LINES]]
        if len(search.unchecked) > _MOST_LINES:
            lines.append(f"  and {len(search.unchecked) - _MOST_LINES:,} more, which --json lists")
        if not (search.found or search.unchecked):
            what = "this owner in these tables" if result.tables else "this owner"
            lines.append(f"no backup in {search.uri} has {what} ({formatting.count(search.read, 'backup')} read)")
    return lines
