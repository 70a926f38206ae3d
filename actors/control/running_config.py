"""The configuration that a cluster runs with, and whether all nodes have it. All functions block."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ...cluster.errors import ConfigError, TimeTierError, Unavailable
from ...cluster.model.config.changes import changed_keys, check_while_running, fingerprints, name_keys
from ...cluster.model.config.model import Config, TableConfig
from ...cluster.model.placement.cold_placement import name_of
from ...cluster.operations.backup.archive.redacted_uri import RedactedUri
from ...cluster.operations.router.state.changes import successor
from ..lifecycle.actor_calls import call_actor, cluster_python, current_topology, running_router
from ..monitoring.status import actor_statuses, gateway_statuses
from ..runtime.store_trial import try_object_store
from .gateways import gateway_count, older_gateways


def running_config(router: Any, configured: Config) -> Config:
    """Return the Router's configuration with what `timetier scale` and `timetier tables set` have changed since."""
    topology = current_topology(router)
    rebalancing = topology.rebalancing
    storage_groups = topology.storage_groups if rebalancing is None or rebalancing.done else rebalancing.goal
    cold = configured.cold.with_prefix(topology.goal_prefix)
    cache_nodes = configured.cache.nodes if configured.cache.follows_load else topology.cache_nodes
    policies = {name: TableConfig.model_validate(one) for name, one in call_actor(router, "set_tables").items()}
    changes = {
        "storage": configured.storage.model_copy(update={"groups": storage_groups}),
        "cold": cold.model_copy(update={"groups": len(topology.goal_cold_groups)}),
        "cache": configured.cache.model_copy(update={"nodes": cache_nodes}),
        "gateway": configured.gateway.model_copy(update={"count": gateway_count(router, configured)}),
        "tables": configured.tables | policies,
    }
    return configured.model_copy(update=changes)


def shown_config(namespace: str) -> tuple[Config, list[str], list[str]]:
    """Return `running_config` without credentials, the nodes that run an older one, and those that don't respond."""
    router = running_router(namespace)
    configured = Config.from_json(call_actor(router, "config"))
    config = running_config(router, configured)
    if config.backup.uri is not None:
        backup = config.backup.model_copy(update={"uri": RedactedUri(config.backup.uri).shown})
        config = config.model_copy(update={"backup": backup})
    states = actor_statuses(namespace, current_topology(router).node_names())
    current = fingerprints(configured)
    older = sorted(name for name, state in states.items() if "config" in state and state["config"] not in current)
    older += older_gateways(gateway_statuses(namespace, configured.zones), configured)
    return config, older, sorted(name for name, state in states.items() if "config" not in state)


def cold_tier_remarks(namespace: str, *, is_given: bool) -> Iterator[str]:
    """Try the object stores of a running cluster, and yield what an operator should know about its cold tier.

    `is_given`: the operator has just passed the configuration.
    """
    router = running_router(namespace)
    config, topology = Config.from_json(call_actor(router, "config")), current_topology(router)
    if is_given and config.cold.prefix != topology.goal_prefix:
        yield (
            f"cold.url = {config.cold.url or 'null'} is out of date, and has no effect: `timetier scale` has moved the "
            f"cold tier to {name_of(topology.goal_prefix)}; `timetier config show` prints the present values"
        )
    elif is_given and (keys := config.cold.unused_keys()):
        yield f"without effect while the cold tier is in an object store: {name_keys(keys)}"
    prefixes = [placement.prefix for placement in topology.placements if placement.prefix is not None]
    try:
        foreign = call_actor(router, "check_prefixes") if prefixes else {}  # claims those that are empty
    except Unavailable:
        foreign = {}  # the trial names the cause
    for prefix in prefixes:
        if foreign.get(prefix.url):
            yield foreign[prefix.url]
            continue
        try:
            try_object_store(prefix, config.zones, python=cluster_python(namespace))
        except TimeTierError as error:
            yield f"recent items are served, but the object store fails: {error.message}"


def refuse_another(router: Any, configured: Config, given: Config) -> None:
    """Raise ConfigError, with the keys, unless `given` is what the cluster was started with, or what it runs with."""
    given = successor(given, configured)
    keys = changed_keys(configured, given)
    if keys and changed_keys(running := running_config(router, configured), given):
        if given.cold.url not in (configured.cold.url, running.cold.url):
            check_while_running(given, configured, running)  # raises: `restart` would refuse it, too
        raise ConfigError(
            f"the cluster of namespace {configured.namespace!r} runs with another configuration, which differs in "
            f"{name_keys(keys)}: apply yours with `timetier restart --config`"
        )
