"""Names the damaged table files that storage nodes keep for the operator (`storage/set_aside.py`). *Pure*."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from ...base.node_names import in_tiers
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts
from ...model.messages import Status, StatusRequest
from ...model.placement.topology import Topology

_TIMEOUTS = Timeouts(5.0)


def find_kept_files(topology: Topology) -> Script[dict[str, list[str]]]:
    """Return the paths by node, of the nodes that respond and have any."""
    nodes = in_tiers(topology.node_names(), "storage")
    answers, _ = yield from Query(StatusRequest(), Status, _TIMEOUTS).ask_all(nodes)
    spaces = {node: json.loads(answer.body).get("space", {}) for node, answer in answers.items()}
    return {node: space["kept_files"] for node, space in spaces.items() if space.get("kept_files")}


def describe_kept(kept: Mapping[str, Sequence[str]]) -> list[str]:
    """Return lines for users; none if no file is kept."""
    if not kept:
        return []
    return [
        "these damaged files are kept, since they may have intact items that were not saved. Erasure does not reach "
        "them: remove them when you no longer need them",
        *(f"  {node}: {path}" for node, paths in kept.items() for path in paths),
    ]
