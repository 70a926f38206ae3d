"""Tries an object store from where the cold nodes run: with the credentials, network and packages of those machines."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any

import ray

from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import TimeTierError, Unavailable
from ...cluster.infra.object_stores.cloud import open_store
from ...cluster.infra.object_stores.probe import probe
from ...cluster.model.placement.cold_placement import ObjectPrefix
from .environments import pin_options
from .ray_nodes import alive_machines

if TYPE_CHECKING:
    from ...cluster.model.config.model import ZonesConfig

_ENVIRONMENT = "; nodes have the environment in which Ray was started, and `timetier down` stops a local Ray"
TRIAL_S = 300.0  # includes the start of a process on a slow machine; the store's client gives up far sooner


def try_object_store(
    prefix: ObjectPrefix, zones: ZonesConfig | None, timeout_s: float = TRIAL_S, python: str = ""
) -> None:
    """Write, read, list and remove an object under `prefix`, on a machine of each zone that has one. Blocks.

    Raises ConfigError, with the right or the package that is missing; Unavailable if the store does not answer.
    `python`: see `pin_options`.
    """
    deadline = time.monotonic() + timeout_s
    # A process of its own: the store's client is not safe across forks, which a later task might make.
    task: Any = ray.remote(num_cpus=0, max_calls=1, max_retries=0, **pin_options(python))(_try_here)
    alive = sorted({machine.zone for machine in alive_machines(zones)})
    labels = {f"in zone {zone}: ": {zones.label: zone} for zone in alive} if zones else {"": {}}
    trials = {where: task.options(label_selector=selector).remote(prefix) for where, selector in labels.items()}
    # None is cancelled: Ray 2.61 aborts the caller's process if the task ends just then. A late trial does no harm.
    for where, trial in trials.items():
        try:
            failure = ray.get(trial, timeout=max(1.0, deadline - time.monotonic()))
        except ray.exceptions.RayError as error:
            why = "it took too long" if isinstance(error, ray.exceptions.GetTimeoutError) else root_cause(error)
            raise Unavailable(f"{where}{prefix.url} could not be tried: {why}") from None
        if failure is not None:
            lacks_credentials = failure.fields.get("trouble") == "credentials"
            raise type(failure)(where + failure.message + _ENVIRONMENT * lacks_credentials)


def _try_here(prefix: ObjectPrefix) -> TimeTierError | None:
    async def run() -> None:
        await probe(open_store(prefix.url, prefix.endpoint, prefix.region), prefix.url)

    try:
        asyncio.run(run())
    except TimeTierError as error:
        return error
    return None
