"""Metrics of the cluster as a whole: the dashboard collects them every ten seconds, for Prometheus."""

from __future__ import annotations

from ...cluster.base.node_names import tier_of
from ...cluster.base.status.actors import SERVING_STATES, ActorStatus
from ...cluster.base.status.cluster import ClusterStatus
from ...cluster.base.status.nodes import disk_latencies
from ...cluster.base.status.scaling import BlockMoveStatus, BucketMoveStatus
from ...cluster.base.status.storage import STALLED
from ...cluster.base.support.disk_probes import why_hung
from ...cluster.model.timelines.ages import AGES_S
from ...cluster.operations.admin.tiers import Survey, TableTiers
from ..runtime.metrics import TaggedGauges
from .alarms import count_by_kind
from .availability import FAILURES


class ClusterMetrics(TaggedGauges):
    """Which nodes serve, alarms, unfinished moves between groups, and the ages of data in each tier."""

    def set_status(
        self, status: ClusterStatus, rebalancing: BucketMoveStatus, cold_rebalancing: BlockMoveStatus
    ) -> None:
        """Export a `cluster_status`, and the progress of the last rebalancing of each tier."""
        actors: list[ActorStatus] = [status["router"], *status["nodes"], *status.get("gateways", ())]
        names = [(actor["node"], float(actor["state"] in SERVING_STATES)) for actor in actors]
        self.put("serves", [({"tier": tier_of(name), "node": name}, serves) for name, serves in names])
        latencies = [({"node": actor["node"]}, disk_latencies(actor).values()) for actor in actors]
        self.put("disk_latency_s", [(tags, max(seconds)) for tags, seconds in latencies if seconds])
        self.put("disk_hangs", [({"node": actor["node"]}, float(_has_hung_disk(actor))) for actor in actors])
        self.put("alarms", [({"kind": kind}, count) for kind, count in count_by_kind(status["alarms"]).items()])
        failing = {outage["fails"]: len(outage["actors"]) for outage in status.get("outages", ())}
        self.put("outages", [({"fails": fails}, failing.get(fails, 0)) for fails in FAILURES])
        left = {"storage": _buckets_left(rebalancing), "cold": _cold_buckets_left(cold_rebalancing)}
        self.put("buckets_to_move", [({"tier": tier}, count) for tier, count in left.items() if count is not None])
        groups = [
            ({"table": one["table"], "group": one["group"]}, one) for one in status["router"].get("consumers", ())
        ]
        lags = [(tags, one["lag_s"]) for tags, one in groups if one["lag_s"] or not one.get("unknown")]
        self.put("consumer_lag_s", lags)
        self.put("consumer_lag_unknown_s", [(tags, one.get("unknown_s", 0.0)) for tags, one in groups])
        self.put("consumer_owners_behind", [(tags, one["owners"]) for tags, one in groups])
        self.put("consumer_owners_failing", [(tags, one["failing"]) for tags, one in groups])

    def set_survey(self, survey: Survey) -> None:
        """Export a new measurement of the tiers."""
        bounds = [*(str(age_s) for age_s in AGES_S.values()), "+Inf"]
        values = []
        for tier in ("memory", "storage", "cold"):
            total = 0
            for at, le in enumerate(bounds):
                total += sum(_bytes_of(tiers, tier)[at] for tiers in survey.tables)
                values.append(({"tier": tier, "le": le}, total))
        self.put("tier_bytes_bucket", values)

    def drop_status(self) -> None:
        """Remove the status metrics after a failed poll. Missing values raise an alert, but stale values would not."""
        for name in self.values.keys() - {"tier_bytes_bucket"}:
            del self.values[name]


def _has_hung_disk(actor: ActorStatus) -> bool:
    return actor["state"] == STALLED or any(map(why_hung, actor.get("disk_probes", ())))


def _bytes_of(tiers: TableTiers, tier: str) -> list[int]:
    return {"memory": tiers.memory_bytes, "storage": tiers.storage_bytes, "cold": tiers.cold_bytes}[tier]


def _buckets_left(rebalancing: BucketMoveStatus) -> int | None:
    """Return how many buckets have yet to move; None while that is unknown."""
    if rebalancing["state"] in ("none", "done"):
        return 0
    return rebalancing["buckets"] - rebalancing["buckets_moved"] if "buckets" in rebalancing else None


def _cold_buckets_left(rebalancing: BlockMoveStatus) -> int | None:
    """Return how many buckets have blocks that have yet to move; None while that is unknown."""
    return 0 if rebalancing["state"] in ("none", "done") else rebalancing.get("buckets_left")
