"""What the tiers cost in a month, and what they save (*pure*)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ...model.config.model import PricesConfig
from ...model.placement.topology import Topology
from .disk_use import DiskUse, cold_groups
from .object_requests import priced
from .tiers import Survey, TableTiers


@dataclass(frozen=True, slots=True)
class Costs:
    """Monthly cost, all copies counted.

    `all_in_storage`: the least that the disks would cost without a cold tier: sunk items take as little room on SSDs
    as in their blocks, which are compressed better, and nothing waits to be freed.
    `all_in_memory`: of one copy of all items in memory, and in no other tier.
    `objects`: the part of `cold` that is for the bytes in object stores. `requests`: to these, at the rate so far.
    """

    memory: float
    storage: float
    cold: float
    all_in_storage: float
    all_in_memory: float
    objects: float = 0.0
    requests: float = 0.0

    @property
    def disks(self) -> float:
        """Cost of what storage and cold tier store. The memory tier is a cache, with or without a cold tier."""
        return self.storage + self.cold

    @property
    def total(self) -> float:
        """Cost of all three tiers."""
        return self.memory + self.disks + self.requests

    @property
    def saving_share(self) -> float:
        """The least that the cold tier saves, as a share of `all_in_storage`; requests count against it."""
        return max(0.0, 1 - (self.disks + self.requests) / self.all_in_storage) if self.all_in_storage else 0.0


def costs_of(survey: Survey, prices: PricesConfig, topology: Topology) -> Costs:
    """Return the costs of all that is stored, or of the table that the survey is limited to."""
    if survey.only is not None:
        return costs_of_table(survey.tables[0], prices, topology, survey.objects_share)
    costs = _costs(survey.tables, prices, topology, survey.storage, survey.cold, survey.objects)
    return (
        replace(costs, requests=sum(priced(survey.requests.per_month, prices).values())) if survey.requests else costs
    )


def costs_of_table(tiers: TableTiers, prices: PricesConfig, topology: Topology, objects_share: float) -> Costs:
    """Return the costs of a table's live data, of whose cold part `objects_share` is in object stores."""
    storage = (tiers.disk_items + tiers.disk_log + tiers.disk_timelines) * topology.storage_replicas
    objects = round(tiers.disk_cold * objects_share)
    cold = (tiers.disk_cold - objects) * topology.cold_replicas
    return _costs([tiers], prices, topology, *(DiskUse(total=n, items=n) for n in (storage, cold, objects)))


def _costs(
    tables: Sequence[TableTiers],
    prices: PricesConfig,
    topology: Topology,
    storage: DiskUse,
    cold: DiskUse,
    objects: DiskUse,
) -> Costs:
    memory = sum(sum(tiers.memory_bytes) for tiers in tables)
    raw = sum(sum(tiers.cold_raw_bytes) for tiers in tables)
    sunk = min(cold.items / topology.cold_replicas + objects.items, raw)  # tiny blocks are larger than their items
    of_objects = objects.total * prices.object_gb_month / 1e9
    return Costs(
        memory * prices.memory_gb_month / 1e9,
        storage.total * prices.storage_gb_month / 1e9,
        cold.total * prices.cold_gb_month / 1e9 + of_objects,
        (storage.total - storage.to_free + sunk * topology.storage_replicas) * prices.storage_gb_month / 1e9,
        (raw + sum(sum(tiers.storage_bytes) for tiers in tables)) * prices.memory_gb_month / 1e9,
        of_objects,
    )


def cost_rows(
    survey: Survey, costs: Costs, prices: PricesConfig, topology: Topology
) -> dict[str, tuple[DiskUse, int, float, float]]:
    """Return the bytes, copies, price and cost of each place that the cluster stores in."""
    rows = {"storage": (survey.storage, topology.storage_replicas, prices.storage_gb_month, costs.storage)}
    if cold_groups(topology, in_object_store=False):
        rows["cold"] = survey.cold, topology.cold_replicas, prices.cold_gb_month, costs.cold - costs.objects
    if survey.requests is not None:
        rows["object store"] = survey.objects, 1, prices.object_gb_month, costs.objects
    return rows


def saving_text(survey: Survey, costs: Costs) -> str:
    """Say what the cold tier saves, or why it saves nothing."""
    if not survey.objects.is_complete:
        return "The saving is unknown: the object store can't be listed."
    if not survey.is_complete:
        return "The saving is unknown: a whole group of nodes does not answer."
    if not any(sum(tiers.cold_items) for tiers in survey.tables):
        return "No saving yet: nothing has sunk."
    if costs.saving_share >= 0.01:
        apart = ", with requests at the rate so far" if survey.requests else ""
        return f"Tiers save at least {int(100 * costs.saving_share)}% of what SSDs alone would cost{apart}."
    if survey.storage.to_free > survey.cold.items + survey.objects.items:
        return "No saving yet: space on the SSDs waits to be freed."
    if costs.requests and costs.disks < costs.all_in_storage:
        return "No saving: at the rate so far, requests to the object store cost what its space saves."
    return "The disks show no saving at these prices."
