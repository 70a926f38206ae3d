"""The system under test: a TimeTier cluster of real processes in a Ray, seen from outside.

This file has the operations on its processes; the subclass that starts Ray (`zoned.py`) says which are its own.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self

from timetier.actors.runtime.processes import send_signal, start_time, wait_for_exit
from timetier.cluster.api.http.gateway.rights import VERBS, Rights
from timetier.cluster.api.http.gateway.tokens import create_token
from timetier.cluster.model.config.model import Config

from ..helpers.servers.minio_server import BUCKET, S3Server
from .network import ZoneNetwork
from .settings import SECTIONS, SINK_BEFORE

COLD_URL = f"s3://{BUCKET}/cold"
_POLL_S = 0.25
_COMMAND_S = 180.0
_TELL_S = 8.0
_WAIT = threading.Event()  # never set: its `wait` is the pause between two polls


class System:
    """A cluster, for a process that is connected to its Ray.

    `folder`: for data, logs and histories. `environment`: the variables with which processes find this Ray.
    `network`: with it zones can be cut off; without it `no_network` says why not.
    `gateways`: their URLs by name, and `token` for them, after `open_gateways`.
    `object_store`: has the cold tier at `COLD_URL`, unless that is on disks. `data_folders`: all that have values.
    """

    network: ZoneNetwork | None = None
    no_network = "there are no zones"
    object_store: S3Server | None = None
    buckets = 256  # enough for three groups; each job and each move visits all

    def __init__(self, folder: Path, namespace: str, environment: Mapping[str, str]) -> None:
        self.folder = folder
        self.data_dir = folder / "data"
        self.data_folders = [self.data_dir]
        self.namespace = namespace
        self.environment = dict(environment)
        self.gateways: dict[str, str] = {}
        self.token = ""
        self._stopped: dict[int, str] = {}  # processes that are paused

    def start(self, **sections: Any) -> Self:
        """Start the cluster; the keys in `sections` are added to the usual configuration. Returns itself."""
        from timetier.actors.control.launch import start_cluster

        usual = {
            "namespace": self.namespace,
            "data_dir": self.data_dir,
            "buckets": self.buckets,
            **SECTIONS,
        }
        changed = {name: SECTIONS.get(name, {}) | keys for name, keys in sections.items()}
        start_cluster(Config.model_validate({**usual, **changed}))
        return self

    def open_gateways(self) -> Self:
        """Start the gateways of the configuration, and create a token for all tables. Returns itself."""
        from timetier import connect_async
        from timetier.actors.control.gateways import start_gateways

        async def new_token() -> str:
            async with await connect_async(namespace=self.namespace) as store:
                return await create_token(
                    store, Rights(name="chaos", tables=("*",), verbs=(*VERBS, "consume", "issue"))
                )

        self.gateways = {gateway["node"]: gateway["url"] for gateway in start_gateways(self.namespace)}
        self.token = asyncio.run(new_token())
        return self

    def owns(self, pid: int) -> bool:
        """Whether a process is one of this Ray: no other one is ever touched."""
        raise AssertionError("whoever made the Ray knows")

    def let_go(self) -> None:
        """Resume all paused processes."""
        send_signal(self._stopped, signal.SIGCONT)

    # ------------------------------------------------------------ zones, where there are any

    def kill_zone(self, zone: int) -> None:
        """kill -9 of a Ray node with all its actors."""
        raise AssertionError("there are no zones")

    def start_zone(self, zone: int) -> None:
        """Start a Ray node again."""
        raise AssertionError("there are no zones")

    def revive_zones(self) -> list[str]:
        """Start the Ray nodes that have ended by themselves (Ray had given them up). Names of their zones."""
        return []

    # ------------------------------------------------------------ what there is

    def status(self) -> dict[str, dict[str, Any]]:
        """Status of each node, each gateway and the Router, by name."""
        from timetier.actors.monitoring.status import cluster_status

        found = cluster_status(self.namespace)
        nodes = [*found["nodes"], *found["gateways"]]
        return {**{node["node"]: dict(node) for node in nodes}, "router": {"node": "router", **found["router"]}}

    def replicas(self) -> dict[str, dict[str, Any]]:
        """Status of each storage node, by name."""
        return {name: state for name, state in self.status().items() if name.startswith("storage-")}

    def troubles(self) -> dict[str, str]:
        """Nodes that do not serve, each with its state and reason."""
        from timetier.cluster.base.status.actors import SERVING_STATES

        return {
            name: f"{state['state']}: {state.get('reason', '')}"
            for name, state in self.status().items()
            if state["state"] not in SERVING_STATES
        }

    def wait_until_serving(self, timeout_s: float, tell: Callable[[str], None] = lambda text: None) -> float:
        """Wait until all nodes serve, and return the seconds. `tell` is called now and then with those that do not.

        Raises TimeoutError, with those that do not.
        """
        began = told_at = time.monotonic()
        while troubles := self.troubles():
            now = time.monotonic()
            told = "; ".join(f"{name} {why}" for name, why in troubles.items())
            if now - began > timeout_s:
                raise TimeoutError(f"not all nodes serve {timeout_s:.0f} s after a fault: {told}")
            if now - told_at > _TELL_S:
                told_at = now
                tell(f"not yet: {told}")
            _WAIT.wait(_POLL_S)
        return time.monotonic() - began

    def process(self, node: str) -> tuple[int, str]:
        """Return the pid and start time of a node's process. Raises LookupError when it does not run."""
        pid = self.status().get(node, {}).get("pid")
        since = start_time(pid) if pid else ""
        if not pid or not since or not self.owns(pid):
            raise LookupError(f"{node} has no process of this run")
        return pid, since

    # ------------------------------------------------------------ what is done to it

    def kill(self, node: str) -> None:
        """kill -9 of a node, and wait until its process is gone."""
        self._kill_process(*self.process(node))

    def _kill_process(self, pid: int, since: str) -> None:
        send_signal({pid: since}, signal.SIGKILL)
        if not wait_for_exit({pid: since}, 10.0):
            raise TimeoutError(f"process {pid} does not end")

    def wipe(self, node: str) -> None:
        """kill -9 of a node, and its folder is gone before anybody can start it again: it is stopped meanwhile."""
        process = self.process(node)
        self.pause(process)
        gone = self.folder / f"wiped-{time.monotonic_ns()}"
        (self.data_dir / node).rename(gone)
        self._kill_process(*process)
        self._stopped.pop(process[0], None)
        shutil.rmtree(gone)

    def pause(self, process: tuple[int, str]) -> None:
        """SIGSTOP."""
        pid, since = process
        self._stopped[pid] = since
        send_signal({pid: since}, signal.SIGSTOP)

    def go_on(self, process: tuple[int, str]) -> None:
        """SIGCONT."""
        pid, since = process
        send_signal({pid: since}, signal.SIGCONT)
        self._stopped.pop(pid, None)

    def restart(self, node: str) -> None:
        """Have Ray end the actor and start it again."""
        import ray

        ray.kill(ray.get_actor(node, namespace=self.namespace), no_restart=False)

    def change_all(self, timeout_s: float, tell: Callable[[str], None]) -> int:
        """Rotate the secret, and restart each node with another configuration. Return their number.

        Raises TimeoutError if that stops halfway.
        """
        from timetier.actors.control.restart import restart_cluster
        from timetier.actors.control.rotation import rotate_secret
        from timetier.actors.control.running_config import shown_config
        from timetier.cluster.errors import Unavailable

        try:
            rotate_secret(self.namespace, timeout_s=timeout_s, tell=tell)
            config = shown_config(self.namespace)[0]
            cache = config.cache.model_copy(update={"budget_mb": config.cache.budget_mb + 1})
            changed = config.model_copy(update={"cache": cache})
            return len(restart_cluster(self.namespace, config=changed, timeout_s=timeout_s, tell=tell)["restarted"])
        except Unavailable as error:
            raise TimeoutError(error.message) from None

    def sink(self, purge: bool) -> dict[str, Any]:
        """Run the sink for all tables as `timetier sink` does, and return its report."""
        from timetier.actors.router.sink_jobs import SinkOptions
        from timetier.jobs.commands.sink import follow_sink

        options = SinkOptions(before=SINK_BEFORE, by_event_time=True, take_over=True, purge=purge)
        return dict(asyncio.run(follow_sink(self.namespace, options, lambda done, total: None)))

    def backup(self, folder: Path, name: str) -> None:
        """Take a backup and prune older ones, as `timetier backup` does."""
        from timetier.actors.client.connection import connect_async
        from timetier.jobs.backup import run_backup

        async def take() -> None:
            async with await connect_async(namespace=self.namespace) as store:
                await run_backup(store, str(folder), name=name, keep=2)

        asyncio.run(take())

    def verify(self) -> dict[str, Any]:
        """What `timetier verify` says of the replicas, with its exit status."""
        return self.command("verify")

    def command(self, *arguments: str) -> dict[str, Any]:
        """Run a command of `timetier`, and return its JSON with its exit `status`."""
        done = subprocess.run(
            [sys.executable, "-m", "timetier.jobs.command_line", *arguments, "--namespace", self.namespace, "--json"],
            capture_output=True,
            text=True,
            timeout=_COMMAND_S,
            env={**os.environ, **self.environment},
            check=False,
        )
        try:
            found = json.loads(done.stdout)
        except ValueError:
            return {"status": done.returncode, "said": (done.stderr or done.stdout).strip()[-500:]}
        return {"status": done.returncode, **found}


def alarms_of(replica: dict[str, Any]) -> list[str]:
    """Return the alarms in the status of a storage node, with those about timelines that it has lost."""
    return [*replica.get("alarms", ()), *replica.get("quarantine", ())]
