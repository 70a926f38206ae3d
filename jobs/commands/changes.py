"""Commands that show and change what a running cluster is configured with: config, restart."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from .common import ClusterOptions, cluster_options, config_option, show, tell, timeout_option, with_store
from .expiry_question import ask, expiry_option

if TYPE_CHECKING:
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.model.config.model import Config


@click.group()
def config() -> None:
    """Show the configuration, or rotate the cluster's secret."""


@config.command("show")
@cluster_options
def show_config(cluster: ClusterOptions) -> None:
    """Print the configuration that the cluster runs with.

    The output is YAML with every key, which `timetier up --config` and `timetier restart --config` accept. It includes
    what `timetier scale` and `timetier tables set` have changed, and no credentials.
    """
    cluster.reach()
    from ...cluster.model.config.changes import to_yaml

    found, older, silent = _shown_config(cluster)
    remarks = [f"# {_older(older)}"] if older else []
    remarks += [f"# not known for nodes that do not respond: {', '.join(silent)}"] if silent else []
    result = {"config": json.loads(found.to_json()), "older": older, "not_responding": silent}
    show(result, "\n".join([*remarks, to_yaml(found).rstrip()]), as_json=cluster.as_json)


def _shown_config(cluster: ClusterOptions) -> tuple[Config, list[str], list[str]]:
    """See `shown_config`."""
    if cluster.is_local:
        return with_store(cluster.namespace, _local_config), [], []
    from ...actors.control.running_config import shown_config

    return shown_config(cluster.namespace)


async def _local_config(store: ClusterStore) -> Config:
    from ...cluster.model.config.tables import TableConfig

    policies = {name: TableConfig.model_validate(one) for name, one in (await store.router_call("set_tables")).items()}
    return store.config.model_copy(update={"tables": store.config.tables | policies})


@config.command("rotate-secret")
@click.option(
    "--without", metavar="NODE", multiple=True, help="Don't wait for this node, whose machine is gone. Repeatable."
)
@timeout_option("for all nodes to confirm each step")
@cluster_options
def rotate_secret(without: tuple[str, ...], timeout_s: float, cluster: ClusterOptions) -> None:
    """Replace the secret of nodes and clients.

    Connected clients get the new one, and no call fails. Afterwards the old one is refused, and its connections are
    closed. If interrupted, run it again.
    """
    cluster.enter()
    from ...actors.control import rotation

    rotation.rotate_secret(cluster.namespace, without=without, timeout_s=timeout_s, tell=tell)
    text = "the secret is replaced; the old one is no longer accepted"
    if without:
        text += f", except by {', '.join(without)} until the Router is reached from there"
    show({"rotated": True, "without": list(without)}, text, as_json=cluster.as_json)


@click.command()
@click.argument("nodes", metavar="[NODE]...", nargs=-1)
@config_option("Configuration file (YAML) that replaces the running one.")
@click.option("--undo", is_flag=True, help="Return to the configuration before the last --config.")
@click.option("--force", is_flag=True, help="Also stop nodes whose group has no redundancy. Calls may wait or fail.")
@timeout_option("until a node may stop, and then again until it serves", default_s=600.0)
@expiry_option
@cluster_options
def restart(
    nodes: tuple[str, ...],
    config_file: Path | None,
    undo: bool,
    force: bool,
    timeout_s: float,
    yes: bool,
    cluster: ClusterOptions,
) -> None:
    """Restart nodes in waves, without an outage.

    Restarts the named nodes and gateways, or all. Each reloads its certificates. One group goes first; then each wave
    takes one node of every group, within one zone. A node stops only while the others of its group serve and keep up,
    no data move and no sink runs. A gateway finishes its requests, and its port is then closed for some seconds. A
    blocked group is left out and named, with exit status 1. Then, or if interrupted, run it again.
    """
    if undo and config_file is not None:
        raise click.UsageError("pass --config or --undo, not both")
    given = None if config_file is None else cluster.load_config(config_file)
    if given is not None:  # the file selects the cluster, as for `timetier up`
        namespace = cluster.given_namespace or given.namespace
        given = given.model_copy(update={"namespace": namespace})
        source = cluster.folder_source or ("the file's data_dir" if "data_dir" in given.model_fields_set else "")
        cluster = cluster._replace(data_dir=Path(given.data_dir), given_namespace=namespace, folder_source=source)
    cluster.enter()
    from ...actors.control.restart import restart_cluster
    from ...cluster.model.config.changes import name_keys

    confirm = None if yes else partial(ask, as_json=cluster.as_json)
    found = restart_cluster(
        cluster.namespace,
        nodes=nodes,
        config=given,
        undo=undo,
        force=force,
        timeout_s=timeout_s,
        tell=tell,
        confirm=confirm,
    )
    lines = [f"restarted {formatting.count(len(found['restarted']), 'node')}"]
    lines += [f"changed: {name_keys(found['changed'])}"] if found["changed"] else []
    lines += [_older(found["older"])] if found["older"] else []
    show(found, "\n".join(lines), as_json=cluster.as_json)


def _older(nodes: list[str]) -> str:
    return f"still with an older configuration, until `timetier restart`: {', '.join(nodes)}"
