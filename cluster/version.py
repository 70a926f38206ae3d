"""The release of TimeTier, and which releases work together. *Pure*.

The *cluster version* is a number in the Router's state. It says which messages, keys of the configuration and stored
formats may be used (`gates.py`). Only `timetier upgrade --finish` raises it, once every process knows the new one.
Until then a later release behaves like the earlier one, so the two can run side by side, and the cluster can go back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .errors import ConfigError

__version__ = "0.3.0"

CLUSTER_VERSION = 1
"""The newest cluster version that this release knows. Releases with the same one differ in no format."""

FIRST_CLUSTER_VERSION = 1
"""That of data from releases before 0.3, too."""


def release_facts() -> dict[str, Any]:
    """Return what a process tells others of its release, for their `check_version`."""
    return {"version": __version__, "newest_cluster_version": CLUSTER_VERSION}


def check_version(hello: Mapping[str, Any], *, is_client: bool = False) -> None:
    """Raise ConfigError unless this process can work with an actor that has sent these `release_facts`.

    Check this before any other call of the actor: the methods of a distant release may differ.

    `is_client`: this process only reads and writes. It may do so in a cluster that has finished its upgrade to the
    next version, so that applications are deployed at their own pace. Commands that manage the cluster may not.
    """
    newest = hello.get("newest_cluster_version")
    releases = f"the cluster runs timetier {hello['version']}, this is timetier {__version__}"
    if newest is None or newest < CLUSTER_VERSION - 1:
        raise ConfigError(
            f"{releases}: install the same version, or restart the cluster with this one (`timetier down`, then "
            "`timetier up`)"
        )
    is_finished = (hello.get("cluster_version") or FIRST_CLUSTER_VERSION) > CLUSTER_VERSION
    if newest > CLUSTER_VERSION + 1 or (is_finished and not is_client):
        raise ConfigError(f"{releases}, which is too old for it: use timetier {hello['version']}")


def why_too_old(cluster_version: int) -> str:
    """Return why this release must not serve in a cluster of that version; "" if it may."""
    if cluster_version <= CLUSTER_VERSION:
        return ""
    return (
        f"the upgrade to cluster version {cluster_version} is finished, and timetier {__version__} knows versions up "
        f"to {CLUSTER_VERSION}: use a newer TimeTier"
    )
