"""Builds statuses for tests, and compares real statuses with their declared types."""

from __future__ import annotations

import json
from typing import Any, cast

import msgspec
from timetier.cluster.base.status.cluster import Alarm, ClusterStatus


def actor_status(name: str, /, state: str = "serving", **fields: Any) -> Any:
    """Return the status of an actor of any kind, with only the fields that a test needs."""
    return {"node": name, "state": state, "reason": "", **fields}


def probed(seconds: float, **fields: Any) -> list[Any]:
    """Return the `disk_probes` of an actor whose one disk has taken so long lately."""
    return [{"folder": "/data", "last_s": seconds, "least_s": seconds, "hanging_s": 0.0, **fields}]


def alarm_about(actor: str, text: str, kind: str = "node", advice: str = "") -> Alarm:
    return {"actor": actor, "alarm": text, "kind": kind, "advice": advice}


def said(alarms: list[Alarm]) -> list[tuple[str, str]]:
    """Return the actor and the text of each alarm."""
    return [(one["actor"], one["alarm"]) for one in alarms]


def advice_on(actor: str, found: ClusterStatus) -> str:
    """Return the advice of the alarms about an actor, "" if there is none."""
    return " ".join(one["advice"] for one in found["alarms"] if one["actor"] == actor)


def status_with(**fields: Any) -> ClusterStatus:
    """Return the status of a serving cluster that has only a Router, with these fields replaced."""
    empty: ClusterStatus = {
        "state": "serving",
        "alarms": [],
        "outages": [],
        "router": actor_status("router"),
        "nodes": [],
        "gateways": [],
        "autoscaler": None,
        "object_stores": [],
    }
    return cast("ClusterStatus", {**empty, **fields})


def assert_has_type(status: object, kind: type) -> None:
    """Fail if a field at any depth is missing, undeclared or of the wrong type. mypy can't see through Ray's calls."""
    plain = json.loads(json.dumps(status))
    assert msgspec.convert(plain, kind) == plain  # `convert` drops undeclared fields
