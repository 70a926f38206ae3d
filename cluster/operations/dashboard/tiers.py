"""What the page about tiers shows: data and reads by age, costs, and what sinks next."""

from __future__ import annotations

from bisect import bisect_left
from typing import Any

from ...base.support import formatting
from ...model.config.model import PricesConfig
from ...model.placement.topology import Topology
from ...model.timelines.ages import AGES_S
from ..admin.costs import cost_rows, costs_of, saving_text
from ..admin.disk_use import part_names
from ..admin.object_requests import requests_notes, requests_table
from ..admin.tiers import Survey, TableTiers

AGES = (
    "up to 1 hour",
    "1 hour to 1 day",
    "1 day to 1 week",
    "1 week to 1 month",
    "1 to 3 months",
    "3 months to 1 year",
    "1 to 2 years",
    "2 to 5 years",
    "over 5 years",
)
"""Names of the bins of `ages.py`, youngest first."""

_TIERS = ("memory", "storage", "cold")


def tiers(survey: Survey | None, prices: PricesConfig, topology: Topology, now_s: float) -> dict[str, Any]:
    """Return how much data of which age is in which tier, what is read of it, what it costs, and what may sink."""
    if survey is None:
        return {"survey": None}
    reads_s = (survey.disks_at_us - survey.reads_since_us) / 1e6
    return {
        "survey": survey,
        "tables": [_table(tiers, topology) for tiers in survey.tables],
        "data": totals(survey, prices, topology, now_s),
        "reads_for": formatting.duration(reads_s) if reads_s < AGES_S["day"] else "",
        "silent": sorted(survey.silent),
        "requests": survey.requests and requests_table(survey.requests, prices),
        "requests_notes": survey.requests and requests_notes(survey.requests),
    }


def totals(survey: Survey | None, prices: PricesConfig, topology: Topology, now_s: float) -> dict[str, Any]:
    """Return the amount of data, its costs, and how old these figures are; "" for what is not known yet."""
    if survey is None:
        return {"count": "", "sizes": {}, "costs": None}
    items = sum(sum(tiers.storage_items) + sum(tiers.cold_items) for tiers in survey.tables)
    is_sample = any(tiers.buckets_asked < tiers.buckets for tiers in survey.tables)
    memory = sum(sum(tiers.memory_bytes) for tiers in survey.tables)
    costs = costs_of(survey, prices, topology)
    return {
        "count": f"{round(items, 3 - len(str(items))) if is_sample else items:,}",
        "noun": "item" if items == 1 else "items",
        # Blocks keep what was deleted or replaced until it is erased.
        "is_estimate": is_sample or any(any(tiers.cold_items) for tiers in survey.tables),
        "is_sample": is_sample,
        "counted": _ago(now_s - survey.asked_at_us / 1e6),
        "measured": _ago(now_s - survey.disks_at_us / 1e6),
        "sizes": {"memory": memory, "storage": survey.storage.total, "cold": survey.cold.total + survey.objects.total},
        "parts": part_names(of_all_tables=True),
        "uses": {"storage": [survey.storage], "cold": [survey.cold, survey.objects]},
        "disks": cost_rows(survey, costs, prices, topology),
        "has_objects": survey.requests is not None,
        "assumed": survey.storage.assumed + survey.cold.assumed,
        "costs": costs,
        "saved_percent": int(100 * costs.saving_share) if survey.is_complete else 0,
        "saving": saving_text(survey, costs),
        "currency": prices.currency,
    }


def _ago(seconds: float) -> str:
    return f"{formatting.duration(max(1, seconds))} ago"


def _table(tiers: TableTiers, topology: Topology) -> dict[str, Any]:
    data = [hot + cold for hot, cold in zip(tiers.storage_bytes, tiers.cold_raw_bytes, strict=True)]
    most, reads = max(data) or 1, sum(tiers.reads_day)
    rows = [
        {
            "age": age,
            "storage_share": tiers.storage_bytes[at] / most,
            "cold_share": tiers.cold_raw_bytes[at] / most,
            "data_share": data[at] / (sum(data) or 1),
            "read_share": tiers.reads_day[at] / (reads or 1),
            "reads": tiers.reads_day[at],
            "cells": _cells(tiers, slice(at, at + 1)),
        }
        for at, age in enumerate(AGES)
    ]
    return {
        "name": tiers.table,
        "rows": rows,
        "totals": _cells(tiers, slice(None)),
        "reads": reads,
        "is_sample": tiers.buckets_asked < tiers.buckets,
        **_sinking(tiers, topology, data),
    }


def _cells(tiers: TableTiers, bins: slice) -> list[tuple[int, str]]:
    """Return the items and the size of each tier in some bins."""
    return [
        (sum(getattr(tiers, f"{tier}_items")[bins]), formatting.size(sum(getattr(tiers, f"{tier}_bytes")[bins])))
        for tier in _TIERS
    ]


def _sinking(tiers: TableTiers, topology: Topology, data: list[int]) -> dict[str, Any]:
    """Return how many items of the storage tier are old enough to sink, and how much of data and reads is young.

    Reads are only known by bin, so "young" is up to the end of the bin that has `cold_after`.
    """
    policy = topology.policy(tiers.table)
    after_s = 0.0 if policy is None else policy.cold_after / policy.per_second
    limits_s = list(AGES_S.values())
    last = min(bisect_left(limits_s, after_s), len(limits_s) - 1)
    young_items, young_bytes = sum(tiers.storage_items) - tiers.old_items, sum(tiers.storage_bytes) - tiers.old_bytes
    return {
        "has_times": policy is None or policy.has_times,
        "cold_after": formatting.duration(after_s),
        "ripe": (tiers.old_items, formatting.size(tiers.old_bytes)),
        "young": (max(0, young_items), formatting.size(max(0, young_bytes))),  # a sample's figures are rounded
        "young_until": formatting.duration(limits_s[last]),
        "young_reads": tiers.read_curve()[last] if any(tiers.reads_day) else None,
        "young_data": tiers.data_curve()[last] if any(data) else None,
    }
