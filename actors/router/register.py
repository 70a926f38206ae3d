"""The protocol that replicates the Router's state to a majority of *keepers*, which are Paxos acceptors. Pure.

It is Paxos for one replaceable value, without a leader, so any number of Routers may run at once. Each change is a
*round* of three steps under a new ballot:

1. `Promise`: keepers refuse all lower ballots from now on.
2. `Read`: the copy with the highest ballot is the value to be changed.
3. `Write`: the new value counts once a majority has it.

A keeper may lose its disk, and with it its promises. So a keeper without a copy does not count towards the majority of
the first two steps, and accepts only the copy of a ballot that it has promised since the loss. For the same reason,
promising and reading are separate steps. Between them there is an instant at which the whole quorum holds the promise,
so any round that later refills a keeper finds that promise.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from ...cluster.base.support.majority import is_majority

Ballot = tuple[int, int]
"""A number, and the random id of the Router that uses it."""
NO_BALLOT: Ballot = (0, 0)


class Copy(msgspec.Struct, frozen=True):
    """A value, and the ballot under which it was written."""

    ballot: Ballot
    value: bytes


class Kept(msgspec.Struct, frozen=True):
    """All that a keeper stores. It is also its answer to each request, given once it is durable."""

    promised: Ballot = NO_BALLOT
    copy: Copy | None = None


class Promise(msgspec.Struct, frozen=True):
    ballot: Ballot


class Read(msgspec.Struct, frozen=True):
    pass


class Write(msgspec.Struct, frozen=True):
    copy: Copy


Request = Promise | Read | Write
Answers = Mapping[str, Kept]


class Step(NamedTuple):
    """Send `request` to `keepers`, at most once. Pass back their answers once they are `enough`, or no more come."""

    request: Request
    keepers: Sequence[str]
    enough: Callable[[Answers], bool]


class NoMajority(Exception):
    """A round has failed. `answers`: to its last step. `may_count`: a later round may find the new value."""

    def __init__(self, answers: Answers, *, may_count: bool = False) -> None:
        self.answers = answers
        self.may_count = may_count


def handle(kept: Kept, request: Request) -> Kept:
    """Return what a keeper stores after a request."""
    if isinstance(request, Promise) and request.ballot > kept.promised:
        return Kept(request.ballot, kept.copy)
    if isinstance(request, Write) and request.copy.ballot == kept.promised:
        return Kept(kept.promised, request.copy)
    return kept


def newest(answers: Answers) -> Copy | None:
    """Return the copy with the highest ballot, None if nobody has one."""
    copies = [kept.copy for kept in answers.values() if kept.copy is not None]
    return max(copies, key=lambda copy: copy.ballot, default=None)


def is_quorum(answers: Answers, keepers: int) -> bool:
    """Return whether these answers surely include the last value that counted: a majority has copies, or all answer."""
    holders = sum(kept.copy is not None for kept in answers.values())
    return is_majority(holders, keepers) or len(answers) == keepers


def run_round(
    keepers: Sequence[str], ballot: Ballot, change: Callable[[Copy | None], bytes]
) -> Generator[Step, Answers, list[str]]:
    """Replace the value by `change` of it, under a ballot that was never used. Return the keepers that have it.

    Raises NoMajority, and the errors of `change`.
    """

    def loyal(answers: Answers) -> Answers:
        return {name: kept for name, kept in answers.items() if kept.promised == ballot}

    def can_read(answers: Answers) -> bool:
        return is_quorum(loyal(answers), len(keepers))

    def holders(answers: Answers) -> list[str]:
        return [name for name, kept in answers.items() if kept.copy is not None and kept.copy.ballot == ballot]

    def counts(answers: Answers) -> bool:
        return is_majority(len(holders(answers)), len(keepers))

    asked = keepers
    for request in (Promise(ballot), Read()):
        answers = yield Step(request, asked, can_read)
        if not can_read(answers):
            raise NoMajority(answers)
        asked = list(loyal(answers))
    answers = yield Step(Write(Copy(ballot, change(newest(loyal(answers))))), asked, counts)
    if not counts(answers):
        raise NoMajority(answers, may_count=True)
    return holders(answers)
