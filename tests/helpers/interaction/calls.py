"""Production scripts (`effects.py`) whose calls are answered one at a time, by commands of an interaction script."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from timetier.cluster.infra.scripting.effects import Call, CallFailed, Script, Sleep
from timetier.cluster.model.messages import (
    DELTA,
    AskAccepted,
    AskVersions,
    BlockRead,
    Check,
    Message,
    Settle,
    unpack_i64,
)

from interaction.text import timeline_text


def name_text(node: str) -> str:
    """Return `r1` for a storage node, `c1` for a cold node."""
    tier, dash, number = node.partition("-0-")
    if not dash:
        return node
    return f"{'r' if tier == 'storage' else 'c'}{number}"


def question_text(message: Message) -> str:
    """Return the text of a request."""
    match message:
        case Check(timelines=timelines, have=have, wants=wants, known=known):
            proof = "".join(f", entry {found.entry} was chosen" for found in known)
            what = f"what is new since {unpack_i64(have)[0]}" if wants[0] == DELTA else "newest items"
            return f"{timeline_text(timelines[0])}, {what}{proof}"
        case AskVersions(timelines=timelines):
            return f"version of {timeline_text(timelines[0])}"
        case Settle(timelines=timelines, entries=entries):
            return f"settle {timeline_text(timelines[0])}/{unpack_i64(entries)[0]}"
        case BlockRead(file=file):
            return f"block of {file}"
        case AskAccepted():
            return "what was promised and accepted"
        case _:
            return type(message).__name__


class ManualScriptRunner:
    """Runs scripts one after another. `say` receives a text for each event; `name` identifies the caller.

    A subclass defines in `next_script` what to run, in `ended` how to handle a result, and in `slept` whether a
    sleeping script continues immediately.
    """

    def __init__(self, name: str, say: Callable[[str], None]) -> None:
        self.name = name
        self.say = say
        self._script: Script[Any] | None = None
        self._calls: list[Call] = []
        self._results: dict[int, Message | CallFailed] = {}

    def next_script(self) -> Script[Any] | None:
        raise AssertionError("a subclass says what to run")

    def ended(self, result: Any) -> None:
        raise AssertionError("a subclass takes the result")

    def slept(self, seconds: float) -> float | None:
        """Return the time after a sleep, or None to wait for `go_on`."""
        raise AssertionError("a subclass says how to sleep")

    @property
    def asks(self) -> bool:
        """Whether it waits for answers."""
        return bool(self._calls)

    def waiting(self, node: str) -> list[tuple[int, Message]]:
        """Return the unanswered requests to a node, each with its number."""
        return [
            (at, call.message)
            for at, call in enumerate(self._calls)
            if name_text(call.node) == node and at not in self._results
        ]

    def answer(self, at: int, message: Message | None) -> None:
        """Deliver the answer to a request; None: the call fails."""
        call = self._calls[at]
        self._results[at] = message if message is not None else CallFailed(call.node, "no answer", True)
        if len(self._results) == len(self._calls):
            results = [self._results[number] for number in range(len(self._calls))]
            self._calls, self._results = [], {}
            self.go_on(results)

    def go_on(self, results: Any = None) -> None:
        """Run until a request is made, or nothing is left to do."""
        while True:
            if self._script is None:
                self._script, results = self.next_script(), None
                if self._script is None:
                    return
            try:
                effect = self._script.send(results)
            except StopIteration as done:
                self._script = None
                self.ended(done.value)
                continue
            if isinstance(effect, Sleep):
                results = self.slept(effect.seconds) if effect.seconds else 0.0  # 0 s only yields to other tasks
                if results is None:
                    return
                continue
            self._calls = effect
            for call in effect:
                self.say(f"{self.name} asks {name_text(call.node)}: {question_text(call.message)}")
            return
