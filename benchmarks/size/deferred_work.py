"""Has the replicas in this process do at once what they put off after writes, so that a cost includes it."""

from __future__ import annotations

from typing import Any

from ..harness.rejoins import until

_KEEP_S = 0.01
_POLL_S = 0.05
_COMPACTIONS = "rocksdb.compaction-pending", "rocksdb.num-running-compactions"


async def finish_deferred_work(services: list[Any]) -> None:
    """Return after the visits that trim logs, a comparison with the peers, a flush, and the compactions."""
    life_cycles = [service._life_cycle for service in services]
    rounds = [service.status()["catch_up"]["rounds"] for service in services]
    for life_cycle in life_cycles:
        # This sweep comes a few times in each `log_keep_s`. It would now never pause, and count against slow releases.
        life_cycle.replica._node_tasks["removing archived log entries"] = lambda: False
        object.__setattr__(life_cycle.replica.core.settings, "log_keep_s", _KEEP_S)

    async def has_visited() -> bool:
        return all(life_cycle.replica.core.trim_queue.is_empty for life_cycle in life_cycles)

    async def has_compared() -> bool:
        return all(
            service.status()["catch_up"]["rounds"] > count for service, count in zip(services, rounds, strict=True)
        )

    async def has_compacted() -> bool:
        return not any(
            life_cycle.engine._db.property_int_value(name) for life_cycle in life_cycles for name in _COMPACTIONS
        )

    await until(has_visited, _POLL_S)
    await until(has_compared, _POLL_S)
    for life_cycle in life_cycles:
        life_cycle.engine.space.flush()
    await until(has_compacted, _POLL_S)
