"""Takes a configuration for a running cluster through `expiry_guard.py`. All functions block."""

from __future__ import annotations

import asyncio
from typing import Any

from ...cluster.infra.scripting.drive import drive
from ...cluster.model.config.changes import changed_keys
from ...cluster.model.config.model import Config
from ...cluster.operations.router.expiry_guard import Confirm, SoonerExpiry, find_sooner_expiry, is_stricter
from ...cluster.operations.router.state.changes import successor
from ..client.connection import connect_async
from ..lifecycle.actor_calls import call_actor
from ..runtime.ray_nodes import alive_machines
from .change_lock import change_lock


def guard_expiry(router: Any, config: Config, confirm: Confirm | None, *, is_undo: bool = False) -> None:
    """Call `confirm` if a table with data would expire sooner; None: that is confirmed. Raises Unavailable."""
    if confirm is None or not is_stricter(changes := call_actor(router, "plan_config", config.to_json(), is_undo)):
        return

    async def find() -> list[SoonerExpiry]:
        async with await connect_async(namespace=config.namespace) as store:
            return await drive(find_sooner_expiry(store.view, changes), store.transport)

    if found := asyncio.run(find()):
        confirm(found)


def lacks_only_stricter_policies(router: Any, configured: Config, given: Config) -> bool:
    """Return whether the Router has `given`, except for policies that `Settings.start_with` leaves out."""
    given = successor(given, configured)
    if not changed_keys(configured, given):
        return False
    return not changed_keys(configured, Config.from_json(call_actor(router, "started_config", given.to_json())))


def apply_stricter_policies(router: Any, given: Config, confirm: Confirm | None) -> None:
    """Give a cluster the policies that it has started without. No node has to restart for them."""

    def configured() -> Config:
        return Config.from_json(call_actor(router, "config"))

    if lacks_only_stricter_policies(router, configured(), given):
        with change_lock(given.namespace):
            if lacks_only_stricter_policies(router, former := configured(), given):  # a restart may have come between
                wanted = successor(given, former)
                guard_expiry(router, wanted, confirm)
                call_actor(router, "replace_config", wanted.to_json(), alive_machines(wanted.zones), True)
