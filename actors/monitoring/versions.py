"""Which releases a cluster runs, how far its upgrade is, and what comes next; from its actors' reports. *Pure*."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from ...cluster.version import UPGRADE_WITH_OUTAGE, __version__, needs_outage
from .availability import Status

_UPGRADE, _UNDO, _FINISH = "timetier upgrade", "timetier upgrade --undo", "timetier upgrade --finish"


def versions_of(router: Status, others: Iterable[Status], *, is_changing: bool = False) -> dict[str, Any]:
    """Return `releases`, `cluster_version` and `upgrade`. `is_changing`: a command holds the `change_lock`.

    `releases`: the actors that have reported each, the earliest release first. `cluster_version`: None if no actor
    reports one. `upgrade`: None if there is nothing to do; else its `state`, the `next` command, and both as `text`.
    """
    actors = [actor for actor in (router, *others) if actor.get("version")]
    releases: dict[str, list[str]] = {}
    for actor in sorted(actors, key=lambda actor: [int(part) for part in re.findall(r"\d+", actor["version"])[:3]]):
        releases.setdefault(actor["version"], []).append(actor["node"])
    in_force = max(filter(None, (actor.get("cluster_version") for actor in actors)), default=None)
    if any(map(needs_outage, actors)):
        text = f"This is timetier {__version__}, which can only show and stop this cluster: {UPGRADE_WITH_OUTAGE}."
        upgrade: dict[str, str] | None = {"state": "needs_outage", "next": "timetier down", "text": text}
    elif len(releases) > 1:
        upgrade = _in_part(router, releases, is_changing)
    else:
        upgrade = _unfinished(router)
    return {"releases": releases, "cluster_version": in_force, "upgrade": upgrade}


def _in_part(router: Status, releases: dict[str, list[str]], is_changing: bool) -> dict[str, str]:
    own, latest = router.get("version"), list(releases)[-1]
    is_undo = own not in (None, latest) and router.get("former_version") == own  # see `EnvironmentRecord.moved_to`
    goal = router["version"] if is_undo else latest
    what = f"The {'return' if is_undo else 'upgrade'} to timetier {goal}"
    counted = f"{len(releases[goal])} of {sum(map(len, releases.values()))} actors run it"
    if is_changing:
        return {"state": "running", "next": "", "text": f"{what} is under way: {counted}. Wait for its command to end."}
    command = _UNDO if is_undo else _UPGRADE
    text = f"{what} is incomplete: {counted}. Next: that release's `{command}`; on Kubernetes, the next Pod."
    return {"state": "incomplete", "next": command, "text": text}


def _unfinished(router: Status) -> dict[str, str] | None:
    if not router.get("cluster_version"):
        return None  # it does not serve
    own, former = router["version"], router.get("former_version")
    can_return = former not in (None, own)
    if not can_return and router["cluster_version"] >= router["newest_cluster_version"]:
        return None
    text = f"The upgrade to timetier {own} is not finished. Next: that release's `{_FINISH}`, once you trust it"
    text += f"; `{_UNDO}` returns to {former}." if can_return else "."
    return {"state": "unfinished", "next": _FINISH, "text": text}
