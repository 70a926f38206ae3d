"""The command that lists the owners of a table."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from .common import ClusterOptions, cluster_options, note, show
from .data import cell

if TYPE_CHECKING:
    from ...cluster.access.catalog.owner_pages import OwnerFacts

_PAGE_OWNERS = 1_000


@click.command()
@click.argument("table")
@click.option("--prefix", default="", help="Only owners that begin with this.")
@click.option("--after", metavar="TOKEN", help="Continue from the token that a listing printed.")
@click.option(
    "--limit", default=100, show_default=True, type=click.IntRange(1, 10_000), help="Maximum number of owners."
)
@click.option("--all", "everything", is_flag=True, help="Print all owners; --limit is ignored.")
@cluster_options
def owners(table: str, prefix: str, after: str | None, limit: int, everything: bool, cluster: ClusterOptions) -> None:
    """List the owners that have items in a table.

    Each line has the owner, the timestamp of its newest item, and its number of items, separated by tabs; `1000+` means
    at least 1,000. The order is fixed, but not alphabetical. Tabs, line breaks and backslashes in owners are escaped.
    """
    count = 0
    listed: list[dict[str, object]] = []
    with cluster.open() as store:
        opened = store.table(table)
        while True:
            page_limit = _PAGE_OWNERS if everything else limit - count
            page = opened.owners(prefix=os.fsencode(prefix), after=after, limit=page_limit)
            after = page.next
            count += len(page.owners)
            if cluster.as_json:
                listed += map(_fields, page.owners)
            elif page.owners:
                show({}, "\n".join(map(_line, page.owners)), as_json=False)
            if after is None or (count >= limit and not everything):
                break
    if cluster.as_json:
        show({"owners": listed, "next": after}, "", as_json=True)
    else:
        note(formatting.count(count, "owner") + (f"; more: --after {after}" if after else ""))


def _fields(facts: OwnerFacts) -> dict[str, object]:
    owner = formatting.text_fields("owner", os.fsencode(facts.owner))
    return {**owner, "newest": facts.newest, "items": facts.items, "exact": facts.exact}


def _line(facts: OwnerFacts) -> str:
    return f"{cell(os.fsencode(facts.owner))}\t{facts.newest}\t{facts.items}{'' if facts.exact else '+'}"
