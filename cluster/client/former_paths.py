"""Lets this release and 0.8 read each other's pickles of public classes, such as a page that a Ray task returns.

A pickle names the module of its class, and 0.8 has these classes in `client/`. This file goes with the upgrade from it,
as do the names that `types.py` and `changes.py` import for it.
"""

from __future__ import annotations

import sys

from .. import catalog
from ..catalog import owner_pages, table_changes, table_drop, table_listing
from ..transport import changes, keyed_writes, pages

_MODULES = {
    "catalog": catalog,
    "catalog.owner_pages": owner_pages,
    "catalog.table_changes": table_changes,
    "catalog.table_drop": table_drop,
    "catalog.table_listing": table_listing,
    "keyed_writes": keyed_writes,
}
_CLASSES: dict[str, list[type]] = {
    "catalog.owner_pages": [owner_pages.OwnerFacts, owner_pages.OwnersPage],
    "catalog.table_changes": [table_changes.ChangedOwner, table_changes.ChangesPage],
    "catalog.table_drop": [table_drop.DroppedTable],
    "catalog.table_listing": [table_listing.TableFacts],
    "changes": [changes.Change],
    "keyed_writes": [keyed_writes.OnceKey],
    "types": [pages.Page],
}

sys.modules.update({f"{__package__}.{former}": module for former, module in _MODULES.items()})
for _former, _classes in _CLASSES.items():
    for _class in _classes:
        _class.__module__ = f"{__package__}.{_former}"
