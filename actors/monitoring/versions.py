"""Which releases a cluster runs, how far its upgrade is, and what comes next; from its actors' reports. *Pure*."""

from __future__ import annotations

import re
from collections.abc import Iterable

from ...cluster.base.status.actors import NamedProcess
from ...cluster.base.status.cluster import UpgradeStatus, Versions
from ...cluster.base.status.router import RouterStatus
from ...cluster.version import UPGRADE_WITH_OUTAGE, __version__, needs_outage

_UPGRADE, _UNDO, _FINISH = "timetier upgrade", "timetier upgrade --undo", "timetier upgrade --finish"


def versions_of(router: RouterStatus, others: Iterable[NamedProcess], *, is_changing: bool = False) -> Versions:
    """Return the releases in use and the state of an upgrade. `is_changing`: a command holds the `change_lock`."""
    actors = [actor for actor in (router, *others) if actor.get("version")]
    releases: dict[str, list[str]] = {}
    for actor in sorted(actors, key=lambda actor: [int(part) for part in re.findall(r"\d+", actor["version"])[:3]]):
        releases.setdefault(actor["version"], []).append(actor["node"])
    in_force = max(filter(None, (actor.get("cluster_version") for actor in actors)), default=None)
    if any(map(needs_outage, actors)):
        text = f"This is timetier {__version__}, which can only stop this cluster: {UPGRADE_WITH_OUTAGE}."
        upgrade: UpgradeStatus | None = {"state": "needs_outage", "next": "timetier down", "text": text}
    elif len(releases) > 1:
        upgrade = _in_part(router, releases, is_changing)
    else:
        upgrade = _unfinished(router)
    return {"releases": releases, "cluster_version": in_force, "upgrade": upgrade}


def _in_part(router: RouterStatus, releases: dict[str, list[str]], is_changing: bool) -> UpgradeStatus:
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


def _unfinished(router: RouterStatus) -> UpgradeStatus | None:
    if not (in_force := router.get("cluster_version")):
        return None  # the Router does not serve
    own, former = router["version"], router.get("former_version")
    can_return = former not in (None, own)
    if not can_return and in_force >= router["newest_cluster_version"]:
        return None
    text = f"The upgrade to timetier {own} is not finished. Next: that release's `{_FINISH}`, once you trust it"
    text += f"; `{_UNDO}` returns to {former}." if can_return else "."
    return {"state": "unfinished", "next": _FINISH, "text": text}
