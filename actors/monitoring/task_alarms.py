"""The alarms about background tasks (`cluster/base/support/task_runner.py`), and about erasure that is late. *Pure*."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from ...cluster.base.status.actors import NamedProcess
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.router import RouterStatus
from ...cluster.base.status.tasks import FAILING, HANGING, OVERDUE
from ...cluster.base.support.formatting import duration
from ...cluster.model.placement.topology import Topology
from .availability import works

_SETTLING_S = 300.0  # after an actor's start, the tasks that have waited for it need an attempt to notice


def task_alarms(actors: Iterable[NamedProcess], *, are_waits_explained: bool) -> Iterator[tuple[str, str]]:
    """Yield the subject and the text of an alarm for each task that needs attention."""
    states = (FAILING, HANGING) if are_waits_explained else (FAILING, HANGING, OVERDUE)
    for actor in actors:
        for task in actor.get("tasks", ()):
            if task["state"] in states:
                yield f"task {actor['node']}/{task['name']}", task["reason"]


def explains_waits(router: RouterStatus, nodes: Sequence[NodeStatus], topology: Topology | None) -> bool:
    """Return whether the cluster gives tasks a reason to wait, which has its own alarm or which an operator chose."""
    if any(not works(actor) or actor.get("uptime_s", _SETTLING_S) < _SETTLING_S for actor in (router, *nodes)):
        return True
    if any(node.get("alarms") or node.get("quarantine") or not node.get("takes_writes", True) for node in nodes):
        return True
    moves = () if topology is None else (topology.rebalancing, topology.cold_rebalancing)
    if any(move is not None and move.is_under_way for move in moves):
        return True
    return bool(router.get("restoring") or router.get("copies", {}).get("alarm"))


def erasure_alarms(
    router: RouterStatus, nodes: Iterable[NodeStatus]
) -> Iterator[tuple[str, str] | tuple[str, str, str]]:
    """Yield an alarm for each place whose files may keep deleted values beyond `erase_within`, whatever the cause."""
    for node in nodes:
        if (space := node.get("space")) and (late_s := space.get("erasure_overdue_s")):
            why = f": it waits for {space['waits_for']}" if space["waits_for"] else ""
            late = f"erasure is {duration(late_s)} late, so its files may keep deleted values beyond erase_within"
            yield f"erasure {node['node']}", late + why
        if space and (kept := space.get("kept_files")):
            alarm = (
                f"it keeps damaged files that may have unsaved items, and that no erasure reaches: {', '.join(kept)}"
            )
            yield f"erasure {node['node']}", alarm, "Remove these files when you no longer need them."
    if of_cold_files := router.get("sink", {}).get("erasure_alarm"):
        yield "erasure cold", of_cold_files
