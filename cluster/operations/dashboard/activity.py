"""What the page Activity shows: the busiest timelines, the slowest calls and the last events."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...base.status.nodes import NodeStatus
from ..logs.busiest import Busiest
from .charts import milliseconds, rate
from .texts import readable
from .timeline import link_to, shown_owner

_SLOWEST = 10


def activity(nodes: Sequence[NodeStatus], busiest: Busiest) -> dict[str, Any]:
    """Return the busiest timelines and the slowest calls. `nodes`: the status of each node."""
    rows = busiest.rows()
    most = max((row["reads_now"] + row["writes_now"] for row in rows), default=0.0) or 1.0
    calls = [(node["node"], call) for node in nodes for call in node.get("slow_calls", ())]
    calls.sort(key=lambda pair: -pair[1]["seconds"])
    return {
        "period_s": busiest.period_s,
        "recent_s": busiest.recent_s,
        "busiest": [
            {
                "table": row["table"],
                "owner": shown_owner(row["owner"]),
                "link": link_to(row["table"], row["owner"]),
                "reads": rate(row["reads_now"]),
                "writes": rate(row["writes_now"]),
                "average": rate(row["reads_per_s"] + row["writes_per_s"]),
                "share": (row["reads_now"] + row["writes_now"]) / most,
            }
            for row in rows
        ],
        "slowest": [
            {
                **call,
                "node": node,
                "owner": readable(call["owner"]),
                "link": link_to(call["table"], bytes.fromhex(call.get("owner_hex", ""))),
                "took": milliseconds(call["seconds"]),
            }
            for node, call in calls[:_SLOWEST]
        ],
    }
