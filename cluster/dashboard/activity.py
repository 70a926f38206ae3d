"""What the page Activity shows: the busiest timelines, the slowest calls and the last events."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from ..keys import is_internal
from ..logs.busiest import Busiest
from ..status.nodes import NodeStatus
from .charts import milliseconds, rate
from .texts import readable

_SLOWEST = 10


def activity(nodes: Sequence[NodeStatus], busiest: Busiest) -> dict[str, Any]:
    """Return the busiest timelines and the slowest calls. `nodes`: the status of each node."""
    rows = busiest.rows()
    most = max((row["reads_per_s"] + row["writes_per_s"] for row in rows), default=1.0)
    calls = [(node["node"], call) for node in nodes for call in node.get("slow_calls", ())]
    calls.sort(key=lambda pair: -pair[1]["seconds"])
    return {
        "period_s": busiest.period_s,
        "busiest": [
            {
                **_named(row["table"], row["owner"]),
                "reads": rate(row["reads_per_s"]),
                "writes": rate(row["writes_per_s"]),
                "share": (row["reads_per_s"] + row["writes_per_s"]) / most,
            }
            for row in rows
        ],
        "slowest": [
            {
                **call,
                "node": node,
                **_named(call["table"], call["owner"].encode(errors="backslashreplace")),
                "took": milliseconds(call["seconds"]),
            }
            for node, call in calls[:_SLOWEST]
        ],
    }


def _named(table: str, owner: bytes) -> dict[str, str]:
    """Return the names of a timeline, and the `link` that looks it up; "" if that is not possible."""
    text = owner.decode(errors="backslashreplace")
    can_link = table and owner and not is_internal(table) and text.encode() == owner
    link = f"timeline?{urlencode({'table': table, 'owner': text})}" if can_link else ""
    return {"table": table, "owner": readable(text), "link": link}
