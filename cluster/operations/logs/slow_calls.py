"""The slowest calls of a node: kept for its status, and logged if they are slow indeed."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from operator import itemgetter
from typing import Any

from ...base.status.nodes import SlowCall
from ...base.support.formatting import count, seconds
from ...base.support.latencies import Latencies
from ...errors import InvalidRequest
from ...model.keys import is_internal, is_system, main_table, split_timeline

LOGGED_S = 1.0
KEPT, KEPT_MINUTES = 10, 10
_by_seconds = itemgetter("seconds")

logger = logging.getLogger(__name__)


class SlowCalls:
    """Gets from `latencies` only the calls that are among the slowest of their minute. `read` it every few seconds."""

    def __init__(self, latencies: Latencies, wall_s: Callable[[], float] = time.time) -> None:
        self._latencies = latencies
        self._wall_s = wall_s
        self._minutes: dict[int, list[SlowCall]] = {}
        latencies.on_slow, latencies.slow_s = self._add, 0.0

    def read(self) -> list[SlowCall]:
        """Return the slowest calls of applications in the last minutes, slowest first, ready for JSON."""
        self._this_minute()
        return sorted((call for calls in self._minutes.values() for call in calls), key=_by_seconds)[::-1][:KEPT]

    def _this_minute(self) -> list[SlowCall]:
        now = int(self._wall_s() // 60)
        if now not in self._minutes:
            kept = {minute: calls for minute, calls in self._minutes.items() if now - KEPT_MINUTES < minute < now}
            self._minutes = {**kept, now: []}
            self._latencies.slow_s = 0.0
        return self._minutes[now]

    def _add(self, kind: str, duration_s: float, failed: bool, message: Any) -> None:
        timelines = getattr(message, "timelines", None) or [getattr(message, "timeline", b"")]
        try:
            _, table, owner = split_timeline(timelines[0])
            is_own = is_system(timelines[0]) or is_internal(table)
        except InvalidRequest:
            table, owner, is_own = b"", b"", False
        call: SlowCall = {
            "time_us": round(self._wall_s() * 1e6),
            "seconds": duration_s,
            "call": kind.removesuffix("s"),
            "table": main_table(table).decode(errors="backslashreplace"),
            "owner": owner.decode(errors="backslashreplace"),
            "owner_hex": owner.hex(),
            "timelines": len(timelines),
            "failed": failed,
        }
        if not is_own:  # the cluster's own calls wait for nodes that start, and would crowd out those of applications
            self._keep(call)
        if duration_s >= LOGGED_S:
            what = call["call"], "failed after" if failed else "took", seconds(duration_s)
            names = count(len(timelines), "timeline"), call["table"], call["owner"]
            logger.warning("slow %s: %s %s; %s, first: table %r, owner %r", *what, *names)

    def _keep(self, call: SlowCall) -> None:
        calls = self._this_minute()
        calls.append(call)
        calls.sort(key=_by_seconds, reverse=True)
        del calls[KEPT:]
        if len(calls) == KEPT:
            self._latencies.slow_s = min(calls[-1]["seconds"], LOGGED_S)
