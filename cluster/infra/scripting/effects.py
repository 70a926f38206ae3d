"""Scripts: multi-step logic without I/O.

Logic that calls several nodes (a strong read, a client's retries, the sink) is written as a generator that
yields *effects* and is sent their results: it reads top to bottom like blocking code, imports neither asyncio nor
a clock, and runs alike under asyncio (`drive.py`), in the simulator and in a unit test that supplies the responses.

    def ping_all(nodes):
        answers = yield [Call(node, Ping(), 1.0) for node in nodes]
        return [a for a in answers if not isinstance(a, CallFailed)]
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec

from ...model.messages import Failure, Message


class Call(msgspec.Struct, frozen=True):
    """Send `message` to `node` (by name) and wait at most `timeout_s` seconds for its response.

    `quiet_s`: the node is pinged after each `quiet_s` seconds without a response; if it does not answer the ping within
    `silence_s` seconds, the call fails. So a slow node gets the full time-out, while a crashed or unreachable one is
    detected early. 0: no pings.

    `late`: called with a response that arrives after the call has failed; returns True if the script no longer needs
    any of its current calls.
    """

    node: str
    message: Message
    timeout_s: float
    quiet_s: float = 0.0
    silence_s: float = 0.1
    late: Callable[[Message], bool] | None = None


@dataclass(frozen=True, slots=True)
class Sleep:
    """Resume the script after `seconds`."""

    seconds: float


@dataclass(frozen=True, slots=True)
class CallFailed:
    """Result of a `Call` without a response.

    `sent`: False if the peer surely never received the message. `alive`: the call timed out although the peer answered
    a ping. `heard`: the peer answered a ping during the call, whatever became of it then.
    """

    node: str
    reason: str
    sent: bool
    alive: bool = False
    heard: bool = False


def reason_of(answer: object) -> str:
    """Describe why a call did not return the expected response."""
    if isinstance(answer, Failure):
        return answer.message
    if isinstance(answer, CallFailed):
        return answer.reason
    return f"unexpected response: {type(answer).__name__}"


T = TypeVar("T")


Script = Generator[list[Call] | Sleep, Any, T]
"""Yields a list of calls (sent in parallel) and is sent the list of their results (`Message` or `CallFailed`, in
the same order; a `Failure` message is passed on as it is); or yields a `Sleep` and is sent the current time in seconds
(monotonic)."""


def side_by_side(scripts: Sequence[Script[T]]) -> Script[list[T]]:
    """Run scripts in step, sending the calls of all together, and return their results. The first error ends them all.

    One that sleeps does so when no other has calls left, so its pause may be longer than it has asked for.
    """
    results: dict[int, T] = {}
    effects: dict[int, list[Call] | Sleep] = {}
    inputs: dict[int, Any] = dict.fromkeys(range(len(scripts)))
    try:
        while True:
            for at, value in inputs.items():
                try:
                    effects[at] = scripts[at].send(value)
                except StopIteration as stop:
                    results[at] = stop.value
                    effects.pop(at, None)
            if not effects:
                return [results[at] for at in range(len(scripts))]
            if calling := {at: effect for at, effect in effects.items() if isinstance(effect, list)}:
                answers = iter((yield [call for calls in calling.values() for call in calls]))
                inputs = {at: [next(answers) for _ in calls] for at, calls in calling.items()}
            else:
                pause_s = max(effect.seconds for effect in effects.values() if isinstance(effect, Sleep))
                inputs = dict.fromkeys(effects, (yield Sleep(pause_s)))
    finally:
        for script in scripts:
            script.close()
