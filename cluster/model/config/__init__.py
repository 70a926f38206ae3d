"""The configuration of a cluster, and what follows from it: schedules, placement in zones, memory budgets.

Read `model.py` first. The sections are in `hot_tiers.py`, `cold_tier.py`, `connections.py`, `gateway.py`,
`backups.py` and `tables.py`; a new key goes into one of them and into `configs/local.yaml`. A default that other code
needs too stands in `defaults.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

__all__ = ["Config", "load_config"]

if TYPE_CHECKING:
    from .model import Config, load_config
else:

    def __getattr__(name):
        # Imported when used: the pure parts import `defaults.py` from this package, and need no pydantic.
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import model

        return getattr(model, name)
