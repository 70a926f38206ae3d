"""Runs nodes and clients of an earlier release in the simulation, beside those of this one.

Its package is imported a second time, under another name. Whatever passes between the two is encoded by the sender's
codec and decoded by the receiver's, as on a real network: so a field that the earlier release lacks is lost.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import msgspec
from timetier.benchmarks.harness.layouts import name_in
from timetier.cluster import errors
from timetier.cluster.api.client.batches import Batch
from timetier.cluster.infra.transports.base import Then, begin_task
from timetier.cluster.model import messages
from timetier.cluster.model.messages import Message
from timetier.cluster.model.placement.topology import Topology

from .disk import SimIdentity
from .network import SimTransport

source = Path(__file__).parents[3]
"""The folder of the earlier package. Set it before the first run; by default this release takes both parts."""

_NAME = "timetier.earlier"  # below the package, so that its log lines reach the trace
_FORMER_NAMES = (  # attributes that the simulation uses: module and class, the name here, and that in 0.9
    ("api.client.store", "AsyncStore", "transport", "carrier"),
    ("nodes.storage.service", "StorageService", "_life_cycle", "_life"),
    ("nodes.replica.state.replica_state", "ReplicaState", "boot_id", "life"),
    ("nodes.replica.state.replica_state", "ReplicaState", "boot_ids", "lives"),
    ("nodes.replica.replica", "Replica", "boot_ids", "lives"),
    ("nodes.replica.state.version_cache", "CacheOwner", "boot_id", "life"),
    ("nodes.replica.upkeep.handover", "Handover", "rebalancing", "growth"),
    ("model.placement.topology", "Topology", "rebalancing", "growth"),
    ("model.placement.topology", "Topology", "cold_rebalancing", "cold_growth"),
)
_PROGRAMS = (
    *("nodes.storage.service", "nodes.cache.service", "nodes.cold.service", "nodes.cold.object_service"),
    "api.client.store",
)


def module(name: str) -> Any:
    """Return a module of the earlier release, by the name that it has in this one, below `cluster`."""
    if _NAME not in sys.modules:
        _load()
    return import_module(f"{_NAME}.cluster.{name_in(source, name)}")


def _load() -> None:
    package = sys.modules[_NAME] = ModuleType(_NAME)
    package.__path__ = [str(source)]
    # Simulated disks and clients raise and catch the errors of this release, and pass its `Batch`.
    sys.modules[f"{_NAME}.cluster.errors"] = errors
    with mock.patch.dict(os.environ, TIMETIER_NATIVE="0"):  # a compiled module knows only its own name
        for name in _PROGRAMS:
            module(name)
    present = [name.removeprefix("timetier.cluster.") for name in sys.modules if name.startswith("timetier.cluster.")]
    twins = {f"{_NAME}.cluster.{name_in(source, name)}": sys.modules[f"timetier.cluster.{name}"] for name in present}
    for loaded in [one for name, one in sys.modules.items() if name.startswith(f"{_NAME}.")]:
        for name, kind in list(vars(loaded).items()):
            if isinstance(kind, type) and (issubclass(kind, Exception) or _is_batch(kind)):
                twin = twins.get(kind.__module__) or sys.modules.get(kind.__module__.replace(_NAME, "timetier"))
                setattr(loaded, name, Batch if _is_batch(kind) else getattr(twin, kind.__name__, kind))
    if _has_former_names():
        for home, owner, here, there in _FORMER_NAMES:
            setattr(getattr(module(home), owner), here, _alias(there))
        for here, there in (("boot_number", "life_number"), ("begin_boot", "begin_life")):  # 0.9 gets this object
            setattr(SimIdentity, there, _alias(here))


def _has_former_names() -> bool:
    return (source / "cluster/carriers").is_dir()


def _alias(name: str) -> property:
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


def _is_batch(kind: type) -> bool:
    return kind.__name__ == Batch.__name__ and kind.__module__ in (_NAME, f"{_NAME}.cluster.client.batches")


class EarlierRelease:
    """Makes the processes of the earlier release for one run. `on_loss`: is told what that release can't read."""

    def __init__(self, on_loss: Callable[[str], None]) -> None:
        self.cluster_version: int = module("version").CLUSTER_VERSION
        self.folder_format: int = module("infra.folders.folder_identity").FORMATS.newest
        self._codec = module("model.messages")
        self._on_loss = on_loss

    def program(self, kind: type) -> Any:
        """Return its class of a service or a store, which takes the arguments and messages of this release."""
        release = self
        home = vars(kind)["__init__"].__module__  # that of a public class is the package
        base = getattr(module(home.removeprefix("timetier.cluster.")), kind.__name__)

        class Translated(base):  # type: ignore[misc, valid-type]
            def __init__(self, *arguments: Any, **named: Any) -> None:
                named = {name: release.read(value) for name, value in named.items()}
                if "transport" in named and _has_former_names():
                    named["carrier"] = named.pop("transport")
                super().__init__(*map(release.read, arguments), **named)

            async def handle(self, message: Any) -> Any:
                answer = await super().handle(release.read(message))
                return release.written(answer) if answer is not None and isinstance(message, Message) else answer

            def update(self, topology: Topology) -> None:
                super().update(release.read(topology))

        return Translated

    def read(self, value: Any) -> Any:
        """Return a message, a topology or a transport as the earlier release sees it, and anything else as it is."""
        if isinstance(value, SimTransport):
            return _Transport(self, value)
        if isinstance(value, Topology):
            kind = module("model.placement.topology").Topology
            return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)
        if not isinstance(value, Message):
            return value
        frame = messages.encode(value)
        try:
            found = self._codec.decode(frame)
        except errors.ProtocolError as error:
            self._on_loss(f"{type(value).__name__}: {error}")
            raise
        if messages.encode(self.written(found)) != frame:
            self._on_loss(f"a field of {type(value).__name__}")
        return found

    def written(self, message: Any) -> Message:
        """Return a message of the earlier release as this one sees it."""
        return messages.decode(self._codec.encode(message))


class _Transport:
    def __init__(self, release: EarlierRelease, inner: SimTransport) -> None:
        self._release, self._inner = release, inner
        self.update, self.close = inner.update, inner.close

    async def call(self, node: str, message: Any, timeout_s: float) -> Any:
        return self._release.read(await self._inner.call(node, self._release.written(message), timeout_s))

    def begin(self, node: str, message: Any, timeout_s: float, then: Then) -> None:
        begin_task(self.call(node, message, timeout_s), then)

    def send(self, node: str, message: Any) -> bool:
        return self._inner.send(node, self._release.written(message))
