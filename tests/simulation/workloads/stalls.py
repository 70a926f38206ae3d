"""A run of the sink that pauses at the worst moment: after all its checks, right before it writes links or fences."""

from __future__ import annotations

from typing import Any, TypeVar

from timetier.cluster.infra.scripting.effects import Call, Script, Sleep
from timetier.cluster.model.keys import is_system
from timetier.cluster.model.messages import Write

T = TypeVar("T")


def with_stalls(script: Script[T], stall_s: float) -> Script[T]:
    """Run a script, and sleep before each of its writes to a system timeline."""
    result: Any = None
    while True:
        try:
            effect = script.send(result)
        except StopIteration as end:
            returned: T = end.value
            return returned
        if isinstance(effect, list) and any(map(_writes_links, effect)):
            yield Sleep(stall_s)
        result = yield effect


def _writes_links(call: Call) -> bool:
    return isinstance(call.message, Write) and any(map(is_system, call.message.timelines))
