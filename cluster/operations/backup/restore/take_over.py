"""Makes a cluster the one that a folder of backups belongs to: a drill, a replaced original, or a copy of the folders.

From then on its erasures bind the family's backups, and the family's bind it (`families.py`).
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from msgspec.structs import replace

from ....access.catalog.erasure_records import put_records, read_all_records
from ....access.catalog.table_listing import tables_ever_written
from ....access.catalog.timeline_listing import list_timelines
from ....access.consumers.group_erasure import await_recalls, recall_work
from ....access.requests.single_calls import write_all
from ....access.requests.write_requests import wipe_of
from ....base.support.formatting import count
from ....infra.scripting.drive import drive
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.keys import bucket_prefix, owner_in, timeline_key
from ....model.timelines.erasures import (
    EVERY_TABLE,
    Erasures,
    covers,
    digest_of,
    erasures_in,
    lacking_in,
    rows_of_ids,
    scopes_of,
)
from ..archive.destinations import role_of, write_role
from ..archive.erasure_files import REPLACEMENT
from ..archive.families import Role
from ..archive.leases import cluster_tag
from ..archive.target import Target
from ..archive.writer import families_in
from ..upkeep.contents import timelines_of_users
from .erased_since import FolderErasures, name_owners

_PAGE = 1_000


class TakeOver(NamedTuple):
    """What a take-over will do. `role`: the new one, if any. `lacking`: the family's erasures, which delete `tables`.

    `notes`: what the operator has to agree to.
    """

    role: Role | None
    lacking: Erasures
    tables: dict[bytes, list[str]]
    notes: list[str]


async def plan_take_over(view: View, transport: Transport, target: Target) -> TakeOver:
    """Find out what it takes. Changes nothing. Raises the store's errors."""
    tag = cluster_tag(view.routing.topology.cluster_id)
    role, records = await drive(role_of(view), transport), await drive(read_all_records(view), transport)
    families = (await asyncio.to_thread(families_in, target)).add(tag, role)
    latest = [backups[0] for backups in families.backups.values()]
    folder, is_drill = await asyncio.to_thread(FolderErasures, target), families.is_drill(tag)
    relatives = folder.families.heirs(families.ancestors(tag)) - ({tag} if is_drill else set())
    theirs = await asyncio.to_thread(folder.of_all, relatives)
    lacking = lacking_in(erasures_in(records, or_included=True), theirs)
    own = scopes_of(lacking_in(theirs, erasures_in(records))) if latest else set()
    notes = [f"this cluster will replace the one whose backups are in {target.uri}"] * is_drill + folder.warnings
    if own:  # records have no names
        found = {owner for _, owner in await drive(_covered(view, own), transport)}
        saved = await asyncio.to_thread(
            lambda: [one for one in timelines_of_users(target, latest[0]) if covers(own, one.table, one.owner)]
        )
        names = name_owners(found | {one.owner for one in saved})
        erased = count(len({digest for digest, _ in own}), "owner")
        notes.append(f"it has erased {erased} whom no restore of these backups will bring back: {names or 'unknown'}")
    tables: dict[bytes, list[str]] = {}
    for table, owner in await drive(_covered(view, scopes_of(lacking)), transport):
        tables.setdefault(owner, []).append(table)
    if tables:
        notes.append(f"it will erase {count(len(tables), 'owner')} whom the others have erased: {name_owners(tables)}")
    origins = [replace(origin, role=REPLACEMENT) for origin in role.origins] if is_drill else role.origins
    return TakeOver(Role(origins, families.next_claim()) if families.refusal(tag) else None, lacking, tables, notes)


def take_over(view: View, plan: TakeOver) -> Script[None]:
    """Do the cluster's part; the next backup does the folder's. It can be repeated. Raises the store's errors."""
    scopes, buckets = scopes_of(plan.lacking), view.routing.topology.buckets
    recalls = []
    for owner, tables in plan.tables.items():
        wipes = [wipe_of(timeline_key(table.encode(), owner, buckets), -1) for table in tables]
        versions = dict(zip(tables, (yield from write_all(view, wipes)), strict=True))
        of_all = (digest_of(owner), EVERY_TABLE) in scopes
        recalls += yield from recall_work(view, owner, versions, of_all_tables=of_all)
    yield from await_recalls(view, recalls)
    yield from put_records(view, rows_of_ids(plan.lacking))
    if plan.role is not None:
        yield from write_role(view, plan.role)


def _covered(view: View, scopes: set[tuple[bytes, str]]) -> Script[list[tuple[str, bytes]]]:
    """Return table and owner of the cluster's timelines that some erasures apply to."""
    found = []
    for table in sorted((yield from tables_ever_written(view))) if scopes else ():
        cursor = bucket_prefix(0)
        while cursor:
            listed, cursor = yield from list_timelines(view, table.encode(), b"", cursor, _PAGE, brief=True)
            found += [(table, owner) for one in listed if covers(scopes, table, owner := owner_in(one.timeline))]
    return found
