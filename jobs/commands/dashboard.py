"""The command that opens the dashboard."""

from __future__ import annotations

from typing import Any

import click

from ...cluster.errors import Unavailable
from .common import ClusterOptions, cluster_options, note, results, show

_START_S = 60.0


def dashboard_place(namespace: str, timeout_s: float = _START_S) -> dict[str, str]:
    """Start the dashboard unless it runs. Raises Unavailable.

    Returns its `address`, its `token`, and `login`: an address that logs in once, and does not contain the token.
    """
    import ray

    from ...actors.web.dashboard import start_dashboard

    try:
        found: Any = ray.get(start_dashboard(namespace).place.remote(), timeout=timeout_s)
    except ray.exceptions.RayError as error:
        reason = str(error).strip().splitlines() or [type(error).__name__]
        raise Unavailable(f"the dashboard does not start: {reason[-1]}; see `timetier logs dashboard`") from None
    return dict(found)


@click.command()
@click.option("--rotate-token", is_flag=True, help="Replace the token first. That logs out every browser.")
@cluster_options
def dashboard(rotate_token: bool, cluster: ClusterOptions) -> None:
    """Open the dashboard in a browser, and print its address.

    The address logs in once, within an hour. The token works until it is replaced: in the dashboard's form, or for
    programs as `Authorization: Bearer TOKEN`. For other machines, configure `dashboard.host` and a certificate.
    """
    cluster.enter()
    from ...actors.lifecycle.actor_calls import call_actor, running_router
    from ...actors.web.dashboard import start_dashboard

    running_router(cluster.namespace, must_respond=False)  # the dashboard is needed most when the Router is not well
    found = dashboard_place(cluster.namespace)
    if rotate_token:
        found = call_actor(start_dashboard(cluster.namespace), "rotate_token", who="the dashboard")
        note("the token is new, and all sessions have ended")
    show(found, f"{found['login']}\ntoken: {found['token']}", as_json=cluster.as_json)
    # The browser gets an address of its own, so that the printed one still works.
    if results().isatty() and not cluster.as_json and click.launch(dashboard_place(cluster.namespace)["login"]):
        note("no browser was found: open the address yourself")
