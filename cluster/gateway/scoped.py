"""The calls whose results or errors would name other tables or owners, held to a token's `Rights`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..client.arguments import checked_limit, table_bytes, timeline_of
from ..client.catalog.owner_pages import OwnersPage, prefix_bytes, token_of
from ..client.catalog.table_drop import DroppedTable
from ..client.catalog.table_listing import TableFacts
from ..client.catalog.table_listing import list_tables as list_named_tables
from ..errors import InvalidRequest
from ..keys import owner_bytes, owner_text
from ..scripting.drive import drive
from .rights import ALL_TABLES, Rights

if TYPE_CHECKING:
    from ..client.store import AsyncStore
    from ..client.table import AsyncTable


def open_table(store: AsyncStore, rights: Rights, name: str) -> AsyncTable:
    """Return `store.table(name)`, after `rights.require`. The store's own error lists all tables."""
    if ALL_TABLES not in rights.tables and store.view.routing.topology.policy(name) is None:
        raise InvalidRequest(f"table={name!r} is not configured")
    return store.table(name)


async def list_tables(store: AsyncStore, rights: Rights) -> list[TableFacts]:
    """Return the token's tables. Sizes tell of all owners: a token for some of them gets zeros, not `exact`."""
    rights.require(None, "list")
    if rights.has_all_owners:
        if ALL_TABLES in rights.tables:
            return await store.tables()
        return await drive(list_named_tables(store.view, rights.tables), store.carrier)
    topology = store.view.routing.topology  # not the data: that a table has any would tell of other owners
    names = sorted(filter(rights.has_table, {*topology.tables, *rights.tables} - {ALL_TABLES}))
    facts = [TableFacts(name, topology.policy(name), name in topology.tables, 0, 0, 0, False) for name in names]
    return [one for one in facts if one.policy is not None]


async def drop_table(store: AsyncStore, rights: Rights, name: str, key: str | None = None) -> DroppedTable:
    """Drop a table, which takes the right to delete for all its owners."""
    rights.require(name, "delete")
    if not rights.has_all_owners:
        raise rights.refusal("a whole table")
    try:
        return await store.drop_table(name, idempotency_key=key)
    except InvalidRequest as error:
        missing = f"there is no table {name!r}"
        if ALL_TABLES not in rights.tables and error.message.startswith(missing):  # it goes on with similar names
            raise InvalidRequest(missing) from None
        raise


async def list_owners(
    table: AsyncTable, rights: Rights, *, prefix: str | bytes = "", after: str | None = None, limit: int = 1_000
) -> OwnersPage:
    """Return a page of those of the token's owners that begin with `prefix`. The owners are bytes."""
    rights.require(table.name, "list")
    wanted, own = prefix_bytes(prefix), rights.owner or rights.prefix
    if rights.has_all_owners:
        return await table.owners(prefix=wanted, after=after, limit=limit)
    if not (own.startswith(wanted) or rights.has_owner(wanted)):
        raise rights.refusal(f"those that begin with {owner_text(wanted)}")
    raw, buckets = table_bytes(table.name), table.store.view.routing.topology.buckets
    if rights.owner:  # look only at its place: any number of others may begin with its name
        checked_limit(limit)
        after, limit = token_of(timeline_of(raw, own, buckets), raw), 1
    while True:
        page = await table.owners(prefix=max(wanted, own, key=len), after=after, limit=limit)
        found = [one for one in page.owners if rights.has_owner(owner_bytes(one.owner))]
        after = None if rights.owner else page.next
        if found or after is None:
            break
    # The store's page token may show the bucket and the length of another's name: go on behind the last own one.
    after = after and token_of(timeline_of(raw, found[-1].owner, buckets) + b"\x00", raw)
    return OwnersPage(found, after)
