"""The `LoadTable` of a store. A horizon that can't be found out is left to the writes: the store still refuses."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ...cluster.access.requests.current_versions import current_versions
from ...cluster.api.client.arguments import timeline_of
from ...cluster.api.client.sync_store import run_script
from ...cluster.errors import Unavailable
from ...cluster.infra.scripting.effects import Script
from ...cluster.infra.scripting.replicas import Query, ask_any
from ...cluster.infra.scripting.view import View
from ...cluster.model.keys import MIN_TIMESTAMP
from ...cluster.model.messages import AskHorizons, Horizons
from .guarded_writes import TableWithGuards


class StoreTable(TableWithGuards):
    """A horizon is the time below which a bucket's items have expired, even if the retention has grown since."""

    def highest_horizon(self) -> int:
        """Return the highest that the table has in any bucket."""

        def ask(view: View) -> Script[int]:
            highest = MIN_TIMESTAMP
            for group in range(view.routing.topology.storage_groups):
                with suppress(Unavailable):
                    answer = yield from ask_any(view, view.routing.storage_nodes(group), Query(AskHorizons(), Horizons))
                    highest = max(highest, answer.highest.get(self.asynchronous._raw, MIN_TIMESTAMP))
            return highest

        is_of_gateway = self.asynchronous.store.keys_every_write
        return MIN_TIMESTAMP if is_of_gateway else run_script(self.store, ask)

    def horizons(self, owners: Sequence[bytes]) -> dict[bytes, int]:
        """Return those of the owners' buckets."""
        table = self.asynchronous
        named = {timeline_of(table._raw, owner, table._buckets): owner for owner in owners}
        found = run_script(self.store, lambda view: current_versions(view, list(named), view.settings.timeout_s))
        return {named[timeline]: horizon for timeline, horizon in found.horizons.items()}
