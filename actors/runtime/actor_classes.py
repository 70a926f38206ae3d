"""Gives Ray the classes of actors by name, so that each process takes them from its own release.

Ray derives a class from an actor's, and stores it with a reference to every method, private ones too. A release that
lacks one of them could then neither run that actor nor call it. Here the derived class gets a name under which it can
be imported, and only that is stored.

So neighbouring releases have to agree on just this: the stored name of each class, the arguments of its
constructor, and the methods that they call on each other.
"""

from __future__ import annotations

import importlib
from typing import Any

import ray

from ...cluster.base.status.actors import ActorProcess
from ...cluster.base.support.task_runner import TaskRunner
from .process_facts import process_facts

CONCURRENT_CALLS = 10_000  # each long poll of the Router, and each call of a `ray://` client to a node, takes a slot
LASTING: dict[str, Any] = {
    "num_cpus": 0,
    "lifetime": "detached",
    "max_restarts": -1,
    "max_task_retries": 0,  # otherwise Ray would retry calls whose outcome is unknown
    "get_if_exists": True,
}
"""The options of all named actors of a cluster."""

_PACKAGE = __name__.rsplit(".", 2)[0] + "."
# The stored name of a class is its module's path and its own name. It has to stay the same when the file moves.
_STORED_PATHS = {
    "scaling/autoscaler": "control/autoscaler",
    "scaling/block_mover": "control/block_mover",
    "scaling/bucket_mover": "control/bucket_mover",
    "web/dashboard": "control/dashboard",
    "web/gateway_actor": "control/gateway_actor",
}
_MODULE_PATHS = {stored: path for path, stored in _STORED_PATHS.items()}
_classes: dict[type, tuple[Any, type]] = {}


def remote_class(actor_class: type) -> Any:
    """Return `ray.remote(actor_class)`. Actors of this package also get the method `process_facts`."""
    return _derive(actor_class)[0] if actor_class.__module__.startswith(_PACKAGE) else ray.remote(actor_class)


def plain_class(actor: object) -> type:
    """Return the class that was passed to `remote_class` for this actor."""
    return next(one for one in type(actor).__mro__ if one in _classes)


def __getattr__(name: str) -> type:
    """Return the derived class for `pickle`, by a name such as `router/actor:Router`."""
    path, _, class_name = name.partition(":")
    if not class_name:
        raise AttributeError(name)
    path = _MODULE_PATHS.get(path, path)
    return _derive(getattr(importlib.import_module(_PACKAGE + path.replace("/", ".")), class_name))[1]


class _Reporting:
    def process_facts(self) -> ActorProcess:
        """Return the facts of this process, and the `reserved_cpus` that Ray keeps free for it.

        An actor whose `status` is no `ActorStatus` reports its background work here, by an attribute `tasks`.
        """
        context: Any = ray.get_runtime_context()
        cpus = round(context.get_assigned_resources().get("CPU", 0))
        facts: ActorProcess = {**process_facts(), "reserved_cpus": cpus}
        if isinstance(tasks := getattr(self, "tasks", None), TaskRunner):
            facts["tasks"] = tasks.status()
        return facts


def _derive(actor_class: type) -> tuple[Any, type]:
    if actor_class not in _classes:
        base = type(actor_class.__name__, (actor_class, _Reporting), {"__module__": __name__})
        remote: Any = ray.remote(base)
        subclasses: list[type] = base.__subclasses__()
        (derived,) = (one for one in subclasses if one is not type(remote))
        path = actor_class.__module__.removeprefix(_PACKAGE).replace(".", "/")
        derived.__qualname__ = f"{_STORED_PATHS.get(path, path)}:{actor_class.__name__}"
        _classes.setdefault(actor_class, (remote, derived))  # another thread may have been faster
    return _classes[actor_class]
