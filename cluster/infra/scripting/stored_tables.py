"""Script that asks the storage groups which tables they have (see `effects.py`). *Pure*."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial

from ...errors import Unavailable
from ...model.messages import AskTables, Tables
from .bucket_ownership import ask_group, groups_to_list
from .effects import Script
from .replicas import Query, Timeouts, ask_any, ask_majority
from .view import View


def stored_tables(
    view: View,
    timeouts: Timeouts,
    names_in: Callable[[Tables], Iterable[bytes]],
    *,
    only: Sequence[bytes] = (),
    ever: bool = False,
    of_majority: bool = False,
    groups: Container[int] | None = None,
    any_will_do: bool = False,
) -> Script[set[bytes]]:
    """Return the tables that `names_in` picks from the answers. `only`, `ever`: see `AskTables`. Raises Unavailable.

    `of_majority`: no acknowledged write is missed; else one replica of each group is asked, which may be behind.
    `groups`: None for all. `any_will_do`: return as soon as one is found.
    """

    def answers_of(group: int, bucket: int) -> Script[list[Tables]]:
        nodes, query = view.routing.storage_nodes(group), Query(AskTables(bucket, list(only), ever), Tables, timeouts)
        if of_majority:
            return list((yield from ask_majority(view, nodes, query)).values())
        return [(yield from ask_any(view, nodes, query))]

    names: set[bytes] = set()
    for group in groups_to_list(view):
        bucket = 0 if groups is None or group in groups else -1
        while bucket >= 0 and not (names and any_will_do):
            answers = (yield from ask_group(view, group, partial(answers_of, group, bucket))) or []
            names.update(*map(names_in, answers))
            bucket = next_bucket(answers, bucket)
    return names


def next_bucket(answers: Iterable[Tables], asked: int) -> int:
    """Return the first bucket that not all answers cover, -1 if there is none. Raises Unavailable."""
    bucket = min([answer.next_bucket for answer in answers if answer.next_bucket >= 0], default=-1)
    if 0 <= bucket <= asked:
        raise Unavailable("a storage replica makes no progress in listing its tables")
    return bucket
