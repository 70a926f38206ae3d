"""Runs scripts (see `cluster/infra/scripting/effects.py`) without a network or an event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from timetier.cluster.infra.scripting.effects import Call, Script, Sleep

T = TypeVar("T")


def play_script(script: Script[T], carry_out: Callable[[list[Call] | Sleep], Any]) -> T:
    """Run a script to its end, and return its result. `carry_out`: returns the outcome of an effect."""
    try:
        effect = next(script)
        while True:
            effect = script.send(carry_out(effect))
    except StopIteration as stop:
        result: T = stop.value
        return result
