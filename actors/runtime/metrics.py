"""Export the figures of a node as Ray metrics, so that Prometheus has them together with Ray's own.

All names begin with `timetier_`, to which Ray adds `ray_`; `metric_texts.py` describes each. The tags are few: an owner
or a key would create a time series for every user.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Protocol

from ray.util import metrics

from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.counters import Counters
from ...cluster.base.support.latencies import BINS_PER_DOUBLING, Latencies
from ...cluster.base.support.task_runner import TaskRunner
from .metric_texts import describe

PERIOD_S = 5.0  # Ray forwards values every ten seconds, but only those that were set since the last time

_PREFIX = "timetier_"
_TAGS = ("tier", "node")
_DOUBLINGS = range(7, 24)  # bounds of latencies: 2**n - 1 microseconds, from 127 us to 8.4 s

Values = Iterable[tuple[Mapping[str, str], float]]
"""Values of a metric, each with its tags."""


class Exporter(Protocol):
    """Something that is exported every few seconds."""

    def update(self) -> None:
        """Pass the current values to Ray."""


class CountersExporter:
    """Copies one set of counters to Ray metrics, as `timetier_<prefix><name>`, with the tags tier and node."""

    def __init__(self, tier: str, node: str, prefix: str, counters: Counters) -> None:
        self._tags = {"tier": tier, "node": node}
        self._prefix = prefix
        self._counters = counters
        self._totals: dict[str, metrics.Counter] = {}
        self._gauges: dict[str, metrics.Gauge] = {}
        self._exported: dict[str, int] = {}

    def update(self) -> None:
        """Export the changes since the last call."""
        for name, total in self._counters.totals.items():
            grown = total - self._exported.get(name, 0)
            if grown > 0:
                if name not in self._totals:
                    self._totals[name] = metrics.Counter(*self._describe(name), tag_keys=_TAGS)
                self._totals[name].inc(grown, tags=self._tags)
                self._exported[name] = total
        for name, value in self._counters.gauges.items():
            if name not in self._gauges:
                self._gauges[name] = metrics.Gauge(*self._describe(name), tag_keys=_TAGS)
            self._gauges[name].set(value, tags=self._tags)

    def _describe(self, name: str) -> tuple[str, str]:
        return f"{_PREFIX}{self._prefix}{name}", describe(self._prefix + name)


class TaggedGauges:
    """Current values with any tags. Ray forgets what is not set again, so that values of former nodes vanish."""

    def __init__(self) -> None:
        self.values: dict[str, list[tuple[dict[str, str], float]]] = {}
        self._gauges: dict[str, metrics.Gauge] = {}

    def put(self, name: str, values: Values) -> None:
        """Replace all values of a metric. They must have the same tags as before."""
        self.values[name] = [(dict(tags), value) for tags, value in values]

    def update(self) -> None:
        """Set all values again."""
        for name, values in self.values.items():
            for tags, value in values:
                if name not in self._gauges:
                    self._gauges[name] = metrics.Gauge(_PREFIX + name, describe(name), tag_keys=tuple(tags))
                self._gauges[name].set(value, tags=tags)


class LatencyExporter(TaggedGauges):
    """Exports the durations of a node's calls like a Prometheus histogram, with the tag `kind`.

    Ray's own histograms cost time for every call, here and in Ray's agent. And its counters can't begin at zero, so
    rates would miss the first calls; these values only look like gauges.
    """

    def __init__(self, tier: str, node: str, latencies: Latencies) -> None:
        super().__init__()
        self._tags = {"tier": tier, "node": node}
        self._latencies = latencies

    def update(self) -> None:
        """Export the numbers of calls since the start of the node."""
        buckets: list[tuple[dict[str, str], float]] = []
        failed: list[tuple[dict[str, str], float]] = []
        for kind, kind_latencies in self._latencies.read().items():
            tags = {**self._tags, "kind": kind}
            reached = [0, *accumulate(kind_latencies["bins"])]
            buckets += [({**tags, "le": le}, reached[count]) for le, count in _BOUNDS]
            failed.append((tags, kind_latencies["errors"]))
        self.put("call_seconds_bucket", buckets)
        self.put("failed_calls_total", failed)
        super().update()


_BOUNDS = [(f"{(2**n - 1) / 1e6:g}", n * BINS_PER_DOUBLING) for n in _DOUBLINGS] + [("+Inf", -1)]
"""Upper bounds of the exported buckets in seconds, and how many bins lie below each."""


def export_metrics(tasks: TaskRunner, exports: Sequence[Exporter], measure: Callable[[], None] = lambda: None) -> None:
    """Start a task that updates Ray's metrics every few seconds. `measure`: called before each update."""

    async def update() -> float:
        measure()
        for export in exports:
            await asyncio.sleep(0)  # calls come first
            export.update()
        return PERIOD_S

    tasks.repeat("metrics", update, backoff=Backoff(PERIOD_S, PERIOD_S))
