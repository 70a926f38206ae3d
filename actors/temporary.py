"""A cluster that exists as long as a `with` block: for the tests of applications, examples, the demo and benchmarks."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..cluster.api.client.sync_store import Store
from ..cluster.api.client.types import GatewayAccess
from ..cluster.base.status.actors import SERVING
from ..cluster.errors import Unavailable
from .runtime.interrupts import signals_deferred
from .runtime.local_ray import apply_settings, start_local_ray, stop_local_ray
from .runtime.ray_guest import preserve_process_state
from .runtime.ray_session import connect_ray, is_connected

if TYPE_CHECKING:
    from ..cluster.model.config.model import Config
    from .lifecycle.node_lifecycle import Progress


class TemporaryStore(Store):
    """The store of `temporary_cluster`."""

    _access: GatewayAccess
    _namespace: str

    def gateway(self) -> GatewayAccess:
        """Return the `url` of the cluster's gateway, and a `token` that has all rights."""
        return self._access

    def status(self, *, timeout_s: float = 2.0) -> dict[str, Any]:
        """See `Store.status`. `gateways` has the status of the gateway."""
        from .control.gateways import wait_for_gateways

        return {**super().status(timeout_s=timeout_s), "gateways": wait_for_gateways(self._namespace, timeout_s)}

    def _add_gateway(self, namespace: str, timeout_s: float) -> None:
        from ..cluster.api.connection.cluster_store import ClusterStore
        from ..cluster.api.http.gateway.rights import ALL_TABLES, VERBS, Rights
        from ..cluster.api.http.gateway.tokens import create_token
        from .control.gateways import start_gateways

        assert isinstance(self._store, ClusterStore), "it talks to the nodes"
        rights = Rights(name="dev", tables=(ALL_TABLES,), verbs=(*VERBS, "consume", "issue"))
        token = self.run(create_token(self._store, rights))
        (gateway,) = start_gateways(namespace, timeout_s)
        if gateway["state"] != SERVING:
            raise Unavailable(f"the gateway does not serve: {gateway['reason']}")
        self._namespace, self._access = namespace, GatewayAccess(gateway["url"], token)
        self._store.own_gateway = self._access


@contextlib.contextmanager
def temporary_cluster(*, namespace: str = "timetier", timeout_s: float = 600.0) -> Iterator[TemporaryStore]:
    """Run an empty cluster, and yield its store. The cluster ends with the block, and its data are removed.

    It runs in the Ray that this process is connected to, or else in a new one, which ends with the block too. Within
    the block `timetier.connect()` finds it, and `store.gateway()` returns the `url` of its gateway and a `token` with
    all rights. `namespace`: of its actors. `timeout_s`: for the start, which takes some 20 seconds: what needs no Ray
    is quicker with `timetier.local()`. Raises ConfigError if a cluster runs in that namespace already, Unavailable if
    the start fails.
    """
    from ..cluster.model.config.model import GatewayConfig, load_config
    from .client.connection import connect_async
    from .client.redirection import cluster_in_test

    config = load_config(None).model_copy(update={"gateway": GatewayConfig(port=0)})
    with (
        running_cluster(config, namespace=namespace, timeout_s=timeout_s),
        TemporaryStore.open(lambda: connect_async(namespace=namespace)) as store,
        cluster_in_test(namespace, lambda: connect_async(namespace=namespace)),
    ):
        store._add_gateway(namespace, timeout_s)
        yield store


@contextlib.contextmanager
def running_cluster(
    config: Config | None = None,
    *,
    namespace: str = "timetier",
    data_dir: Path | None = None,
    num_cpus: int | None = None,
    timeout_s: float = 600.0,
    progress: Progress | None = None,
    starting_ray: contextlib.AbstractContextManager[object] | None = None,
    is_bare: bool = False,
    meanwhile: Callable[[], None] = lambda: None,
) -> Iterator[Path]:
    """Like `temporary_cluster`, but with more options, and yield the data folder instead of a store.

    `data_dir`: is kept; None for a temporary folder. Either replaces that of `config`. `progress`: see `start_cluster`.
    For a new Ray only: `num_cpus`, `is_bare`, `meanwhile`, see `start_local_ray`; `starting_ray`, a context that is
    entered while it starts.
    """
    folder = Path(tempfile.mkdtemp(prefix="timetier-")) if data_dir is None else data_dir.absolute()
    home = Path.cwd()
    owns_ray = not is_connected()
    undo = contextlib.ExitStack()
    try:
        if owns_ray:
            with starting_ray or contextlib.nullcontext():
                whole = signals_deferred()(meanwhile)  # an interrupted import may raise any error, or none
                start_local_ray(folder, num_cpus=num_cpus, timeout_s=timeout_s, is_bare=is_bare, meanwhile=whole)
            os.chdir(folder)  # Ray's workers look for modules in the folder of the program that starts them
            _connect(folder, undo)
        from .control.launch import start_cluster, stop_cluster  # imports Ray, whose settings are applied by now

        try:
            start_cluster(
                config,
                namespace=namespace,
                data_dir=folder,
                timeout_s=timeout_s,
                progress=progress,
                one_machine=config is None or config.zones is None,
            )
        except Unavailable:
            stop_cluster(namespace)  # the actors that did start
            raise
        try:
            os.chdir(home)
            yield folder
        finally:
            stop_cluster(namespace)
    finally:
        os.chdir(home)
        with undo, signals_deferred():
            if owns_ray:
                _stop_ray(folder)
            if data_dir is None:
                shutil.rmtree(folder, ignore_errors=True)


def _connect(folder: Path, undo: contextlib.ExitStack) -> None:
    """Connect to the Ray of a folder. `undo` collects the steps that restore the state of this process."""
    undo.callback(apply_settings, {})
    undo.enter_context(preserve_process_state())
    handler = signal.getsignal(signal.SIGTERM)
    connect_ray(data_dir=folder)
    if handler is not None and threading.current_thread() is threading.main_thread():
        undo.callback(signal.signal, signal.SIGTERM, handler)
        if handler != signal.SIG_DFL:  # else Ray's handler stays for now: it exits, and so ends the cluster
            signal.signal(signal.SIGTERM, handler)


def _stop_ray(folder: Path) -> None:
    if is_connected():
        import ray

        ray.shutdown()
    stop_local_ray(folder, kill=True)  # the nodes have stopped, and the files of Ray itself are removed anyway
