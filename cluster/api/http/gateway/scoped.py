"""Wraps the store calls whose results or errors could reveal tables or owners outside a token's `Rights`."""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

from ....access.catalog.owner_pages import OwnerFacts, OwnersPage, cursor_of, prefix_bytes, token_of
from ....access.catalog.table_drop import DroppedTable
from ....access.catalog.table_listing import TableFacts, list_names
from ....access.catalog.table_listing import list_tables as list_named_tables
from ....errors import Forbidden, InvalidRequest
from ....infra.scripting.drive import drive
from ....model.keys import owner_bytes, owner_text, table_bytes
from ...client import owner_erasure
from ...client.arguments import checked_limit, timeline_of
from ...client.types import Erasure
from .rights import ALL_TABLES, Rights

if TYPE_CHECKING:
    from ...client.store import AsyncStore
    from ...client.table import AsyncTable


def open_table(store: AsyncStore, rights: Rights, name: str) -> AsyncTable:
    """Return `store.table(name)`, but hide the store's error that lists all tables. Call `rights.require` first."""
    if ALL_TABLES not in rights.tables and store.view.routing.topology.policy(name) is None:
        raise InvalidRequest(f"table={name!r} is not configured")
    return store.table(name)


async def list_tables(store: AsyncStore, rights: Rights) -> list[TableFacts]:
    """Return the token's tables.

    Sizes include all owners. A token that is limited to some owners therefore gets zeros, with `exact` false.
    """
    rights.require(None, "list")
    if rights.has_all_owners:
        if ALL_TABLES in rights.tables:
            return await store.tables()
        return await drive(list_named_tables(store.view, rights.tables), store.transport)
    # Use only the configuration: even the existence of data would reveal other owners.
    topology = store.view.routing.topology
    names = sorted(filter(rights.has_table, {*topology.tables, *rights.tables} - {ALL_TABLES}))
    facts = [TableFacts(name, topology.policy(name), name in topology.tables, 0, 0, 0, False) for name in names]
    return [one for one in facts if one.policy is not None]


async def list_table_names(store: AsyncStore, rights: Rights) -> list[str]:
    """Return the names of the same tables."""
    rights.require(None, "list")
    if not rights.has_all_owners:
        return [one.name for one in await list_tables(store, rights)]  # which reads nothing
    return await drive(list_names(store.view, None if ALL_TABLES in rights.tables else rights.tables), store.transport)


@contextmanager
def _hiding_other_tables(rights: Rights) -> Iterator[None]:
    """The store's message about an unknown table suggests other tables."""
    try:
        yield
    except InvalidRequest as error:
        if ALL_TABLES not in rights.tables and error.fields.get("reason") == "no table":
            raise InvalidRequest(error.message.partition(":")[0]) from None
        raise


async def erase_owner(
    store: AsyncStore, rights: Rights, owner: bytes, tables: list[str] | None, opened: Container[str] = ()
) -> Erasure:
    """Erase an owner whom the token may delete. The result names only the token's tables."""
    if tables is None and ALL_TABLES not in rights.tables:
        raise Forbidden(f"{rights.title} is not for all tables, and so can't erase an owner in all: name the tables")
    for table in tables or ():
        rights.require(table, "delete")
    with _hiding_other_tables(rights):
        found = await owner_erasure.erase_owner(store, owner, tables, opened)
    return Erasure(found, {table: items for table, items in found.kept.items() if rights.has_table(table)})


async def drop_table(store: AsyncStore, rights: Rights, name: str, key: str | None = None) -> DroppedTable:
    """Drop a table, which takes the right to delete for all its owners."""
    rights.require(name, "delete")
    if not rights.has_all_owners:
        raise rights.refusal("a whole table")
    with _hiding_other_tables(rights):
        return await store.drop_table(name, idempotency_key=key)


async def list_owners(
    table: AsyncTable, rights: Rights, *, prefix: str | bytes = "", after: str | None = None, limit: int = 1_000
) -> OwnersPage:
    """Return a page of the owners that begin with `prefix` and that the token can access. The owners are bytes."""
    rights.require(table.name, "list")
    wanted = prefix_bytes(prefix)
    if rights.has_all_owners:
        return await table.owners(prefix=wanted, after=after, limit=limit)
    if named := [owner for owner in rights.named_owners if owner.startswith(wanted)]:
        return await _list_named(table, named, after, checked_limit(limit))
    if not (rights.named_owners or rights.prefix):
        return OwnersPage([], None)
    if not (rights.prefix.startswith(wanted) or rights.has_owner(wanted)):
        raise rights.refusal(f"those that begin with {owner_text(wanted)}")
    raw, buckets = table_bytes(table.name), table.store.view.routing.topology.buckets
    while True:
        page = await table.owners(prefix=max(wanted, rights.prefix, key=len), after=after, limit=limit)
        found = [one for one in page.owners if rights.has_owner(owner_bytes(one.owner))]
        after = page.next
        if found or after is None:
            break
    # The store's page token could reveal the bucket and name length of a foreign owner. Replace it with a page token
    # that points just after the last owner returned.
    after = after and token_of(timeline_of(raw, found[-1].owner, buckets) + b"\x00", raw)
    return OwnersPage(found, after)


async def _list_named(table: AsyncTable, owners: list[bytes], after: str | None, limit: int) -> OwnersPage:
    """Look up each owner separately. A prefix scan could match any number of other owners."""
    raw, buckets = table_bytes(table.name), table.store.buckets
    start = cursor_of(after, raw, buckets)
    found: list[OwnerFacts] = []
    for timeline, owner in sorted((timeline_of(raw, owner, buckets), owner) for owner in owners):
        if len(found) == limit:
            return OwnersPage(found, token_of(timeline, raw))
        # Check for items first. Starting at an owner without items, the listing would scan the rest of the table.
        if timeline >= start and (await cast("AsyncStore", table.store).read_page(timeline, b"", 1, heads=True)).items:
            page = await table.owners(prefix=owner, after=token_of(timeline, raw), limit=1)
            found += [one for one in page.owners if one.owner == owner]
    return OwnersPage(found, None)
