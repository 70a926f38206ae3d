"""Lets something else happen between two steps of a script."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Call, Script
from timetier.cluster.model.keys import is_system
from timetier.cluster.model.messages import WIPE, Message, Write

from .session import Session

T = TypeVar("T")


def run_with(api: Session, script: Script[T], before: Callable[[list[Call]], None]) -> T:
    """Run a script. `before` gets each list of calls before they are sent, and may take steps of the session."""

    def until_calls(calls: list[Call] | None) -> Script[tuple[list[Call] | None, Any]]:
        """Make these calls, and go on up to the next ones, or to the result."""
        answer: Any = None if calls is None else (yield calls)
        while True:
            try:
                effect = script.send(answer)
            except StopIteration as end:
                return None, end.value
            if isinstance(effect, list):
                return effect, None
            answer = yield effect

    calls = None
    while True:
        calls, result = api.loop.run(drive(until_calls(calls), api.client.transport))
        if calls is None:
            return cast("T", result)
        before(calls)


def once(when: Callable[[Message], bool], act: Callable[[], object]) -> Callable[[list[Call]], None]:
    """Return a `before` that acts ahead of the first message of some kind."""
    acts = [act]

    def before(calls: list[Call]) -> None:
        if acts and any(when(call.message) for call in calls):
            acts.pop()()

    return before


def wipes(message: Message) -> bool:
    return isinstance(message, Write) and WIPE in message.kinds


def writes_links(message: Message) -> bool:
    return isinstance(message, Write) and is_system(message.timelines[0])
