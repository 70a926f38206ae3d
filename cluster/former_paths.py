"""Lets this release read the pickles of 0.9, which name modules that are gone. It goes with the upgrade from 0.9.

So does the import of `Page` in `types.py`. This release writes public names (`base/support/public_names.py`).
"""

from __future__ import annotations

import sys

from .access import catalog
from .access.catalog import owner_pages, table_changes, table_drop, table_listing
from .access.requests import keyed_writes

_MODULES = {
    "catalog": catalog,
    "catalog.owner_pages": owner_pages,
    "catalog.table_changes": table_changes,
    "catalog.table_drop": table_drop,
    "catalog.table_listing": table_listing,
    "keyed_writes": keyed_writes,
}

sys.modules.update({f"{__package__}.{former}": module for former, module in _MODULES.items()})
