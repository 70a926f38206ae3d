"""The register under random schedules: three Routers at once, late and lost messages, keepers that lose their disks."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Generator
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any

import pytest
from timetier.actors.router import register
from timetier.actors.router.register import Ballot, Copy, Kept, NoMajority, Promise, Read, Write, handle, run_round


class World:
    """One schedule. A value is the list of all changes so far, a byte each, so a lost change shows as a gap."""

    def __init__(self, protocol: Any, seed: int) -> None:
        self.protocol, self.random = protocol, Random(seed)
        self.kept = {f"k{number}": protocol.Kept() for number in range(self.random.choice([3, 3, 3, 5]))}
        self.now, self.order = 0.0, itertools.count()
        self.events: list[tuple[float, int, Any, tuple[Any, ...]]] = []
        self.loss = self.random.choice([0.0, 0.1, 0.3])
        self.wipes = self.random.choice([0.0, 0.1, 0.3])
        self.changes = itertools.count()
        self.proposed: dict[Ballot, bytes] = {}
        self.counted: dict[Ballot, bytes] = {}
        self.numbers = [0, 0, 0]

    def run(self) -> int:
        for router in range(3):
            self.later(self.begin, router, 6)
        while self.events:
            self.now, _, action, arguments = heapq.heappop(self.events)
            action(*arguments)
        return len(self.counted)

    def later(self, action: Any, *arguments: Any) -> None:
        delay = 1_000 ** (self.random.random() ** 3)  # some messages are overtaken by several rounds
        heapq.heappush(self.events, (self.now + delay, next(self.order), action, arguments))

    def begin(self, router: int, left: int) -> None:
        """Each round is that of a Router without any state, but for a ballot that it has not used."""
        self.numbers[router] += 1
        ballot, before = (self.numbers[router], router), list(self.counted.values())

        def change(found: Copy | None) -> bytes:
            value = b"" if found is None else found.value
            assert all(value.startswith(earlier) for earlier in before), "an old copy has won"
            self.proposed[ballot] = value + bytes([next(self.changes)])
            self.check()
            return self.proposed[ballot]

        self.advance(self.protocol.run_round(list(self.kept), ballot, change), None, ballot, left)

    def advance(self, script: Generator[Any, Any, Any], answers: Any, ballot: Ballot, left: int) -> None:
        try:
            step = script.send(answers)
        except (StopIteration, self.protocol.NoMajority) as end:
            if isinstance(end, StopIteration):
                self.counted[ballot] = self.proposed[ballot]
                self.check()
            if left:
                self.later(self.begin, ballot[1], left - 1)
            return
        got: dict[str, Any] = {}
        waiting, is_patient = set(step.keepers), self.random.random() < 0.3

        def answer(keeper: str, kept: Any) -> None:
            if keeper not in waiting:
                return
            waiting.remove(keeper)
            if kept is not None:
                got[keeper] = kept
                self.numbers[ballot[1]] = max(self.numbers[ballot[1]], kept.promised[0])
            if not waiting or (step.enough(got) and not is_patient):
                waiting.clear()
                self.advance(script, got, ballot, left)

        for keeper in step.keepers:
            self.later(self.deliver, keeper, step.request, answer)

    def deliver(self, keeper: str, request: Any, answer: Any) -> None:
        if self.random.random() < self.loss:
            self.later(answer, keeper, None)
            return
        self.kept[keeper] = self.protocol.handle(self.kept[keeper], request)
        self.later(answer, keeper, None if self.random.random() < self.loss / 3 else self.kept[keeper])
        empty = sum(kept.copy is None for name, kept in self.kept.items() if name != keeper)
        if empty < len(self.kept) // 2 and self.random.random() < self.wipes:  # a minority at a time
            self.kept[keeper] = self.protocol.Kept()

    def check(self) -> None:
        for ballot, value in self.counted.items():
            for later, other in self.proposed.items():
                assert later < ballot or other.startswith(value), "a change that counted was lost"


@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 3_000), marks=pytest.mark.long)])
def test_no_change_that_counted_is_ever_lost(seeds: range) -> None:
    assert sum(World(register, seed).run() for seed in seeds) > len(seeds), "and changes do count"


MISTAKES = {
    "an emptied keeper counts": ("sum(kept.copy is not None for kept in answers.values())", "len(answers)"),
    "a minority is read": ("is_majority(holders, keepers)", "holders >= keepers // 2"),
    "a minority is written": ("is_majority(len(holders(answers)), len(keepers))", "len(holders(answers)) > 0"),
    "the longest history wins": ("key=lambda copy: copy.ballot", "key=lambda copy: len(copy.value)"),
    "a promise is taken back": (" and request.ballot > kept.promised", ""),
    "a late write is taken": (" and request.copy.ballot == kept.promised", ""),
    "a late write refills an emptied keeper": ("ballot == kept.promised", "ballot >= kept.promised"),
    "a refusal counts as a promise": (" if kept.promised == ballot", ""),
    "a refusal counts as a copy": (" and kept.copy.ballot == ballot", ""),
    "the promise also reads": ("(Promise(ballot), Read())", "(Promise(ballot),)"),
}


def mutated(old: str, new: str) -> ModuleType:
    source = Path(register.__file__).read_text()
    assert source.count(old) == 1
    module = ModuleType(register.__name__)
    exec(source.replace(old, new), vars(module))
    return module


@pytest.mark.long
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_schedules_find_the_classic_mistakes(mistake: str) -> None:
    protocol = mutated(*MISTAKES[mistake])

    def search() -> None:
        for seed in range(6_000):
            World(protocol, seed).run()

    with pytest.raises(AssertionError, match=r"an old copy has won|a change that counted was lost"):
        search()


def test_a_promise_of_a_keeper_that_loses_its_disk_a_moment_later_does_not_count() -> None:
    """Else the slow Router would overwrite the change of the other, which has refilled that keeper meanwhile."""
    kept = dict.fromkeys("abc", Kept((1, 0), Copy((1, 0), b"old")))

    def send(request: Promise | Read | Write, names: str) -> dict[str, Kept]:
        kept.update({name: handle(kept[name], request) for name in names})
        return {name: kept[name] for name in names}

    def whole_round(ballot: Ballot, *reached: str) -> None:
        script = run_round("abc", ballot, lambda found: b"new")
        step = next(script)
        for names in reached[:-1]:
            step = script.send(send(step.request, names))
        with pytest.raises(StopIteration):
            script.send(send(step.request, reached[-1]))

    slow = run_round("abc", (9, 1), lambda found: pytest.fail(f"it goes on from {found}"))
    promise = next(slow).request
    early = send(promise, "a")
    kept["a"] = Kept()
    whole_round((2, 2), "abc", "abc", "abc")
    late = send(promise, "b")
    whole_round((3, 2), "ac", "ac", "ac")
    read = slow.send(early | late).request
    with pytest.raises(NoMajority):
        slow.send(send(read, "ab"))
