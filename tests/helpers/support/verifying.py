"""The comparison of replicas as one script, which needs no runner."""

from __future__ import annotations

from collections.abc import Callable

from timetier.cluster.infra.scripting.effects import Script
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.operations.admin.verify import (
    VerifyProgress,
    VerifyReport,
    VerifySettings,
    _Comparison,
    _require_comparable,
)


def verify_replicas(
    routing: Routing,
    *,
    settings: VerifySettings | None = None,
    table: bytes | None = None,
    with_repair: bool = False,
    progress: Callable[[VerifyProgress], None] = lambda _: None,
) -> Script[VerifyReport]:
    """Do what `verify_in_subtasks` does, for one group after the other."""
    settings = settings or VerifySettings()
    _require_comparable(routing, settings)
    return (
        yield from _Comparison(routing, settings, table, with_repair, progress, range(routing.topology.buckets)).run()
    )
