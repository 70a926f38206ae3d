"""Messages between peers: validation, and splitting into frames of bounded size (*pure*)."""

from __future__ import annotations

from ....model.messages import (
    NO_BALLOT,
    Accept,
    Accepted,
    AcceptedAll,
    Accepts,
    Ballot,
    Chosen,
    ChosenAll,
    Entries,
    Nack,
    PeerMessage,
    Prepare,
    Promise,
    State,
    Value,
    boot_id_of,
    round_of,
)
from ..state.replica_state import MAX_ENTRY
from .accept_batches import is_sound as accept_batches_fit

_PLAIN = frozenset({Accepted, Chosen, ChosenAll})  # most messages: small, and without columns


def is_sound(message: PeerMessage) -> bool:
    """Return whether a peer's message is valid: its columns are consistent, and the disk can hold its numbers."""
    if type(message) in _PLAIN:
        return True
    match message:
        case Accept():
            proposed = message.value
            return _is_real(message.ballot) and len(proposed.kinds) == len(proposed.keys) == len(proposed.values)
        case Prepare(ballot=ballot) | Nack(promised=ballot):
            return _is_real(ballot)
        case Promise(value=value, accepted=accepted):
            if value is None:
                return accepted == NO_BALLOT
            return len(value.kinds) == len(value.keys) == len(value.values)
        case Entries(values=values):
            return all(len(value.kinds) == len(value.keys) == len(value.values) for value in values)
        case State(version=version, row_keys=row_keys, rows=rows):
            return 0 <= version < MAX_ENTRY and len(row_keys) == len(rows) and all(len(key) >= 18 for key in row_keys)
        case Accepts():
            return accept_batches_fit(message)
        case AcceptedAll(others=others):
            return len(others) % 4 == 0
        case _:
            return True


def _is_real(ballot: Ballot) -> bool:
    return 0 <= round_of(ballot) < MAX_ENTRY and min(boot_id_of(ballot)) >= 0 and max(boot_id_of(ballot)) < MAX_ENTRY


def parts_of(messages: list[PeerMessage], max_bytes: int) -> list[list[PeerMessage]]:
    """Split messages, in order, into frames of about `max_bytes`, or of one larger message; normally one frame."""
    if len(messages) == 1:
        return [messages]
    parts: list[list[PeerMessage]] = [[]]
    size = 0
    for message in messages:
        size_of = weight(message)
        if parts[-1] and size + size_of > max_bytes:
            parts.append([])
            size = 0
        parts[-1].append(message)
        size += size_of
    return parts


def weight(message: PeerMessage) -> int:
    """Return the approximate size of a message, in bytes."""
    if type(message) in _PLAIN:
        return 64
    match message:
        case Accept(value=value) | Promise(value=value) if value is not None:
            return 64 + _value_weight(value)
        case Accepts(timelines=timelines, keys=keys, values=column):
            return 64 + 64 * len(timelines) + sum(map(len, keys)) + sum(map(len, column))
        case Entries(values=values):
            return 64 + sum(map(_value_weight, values))
        case State(rows=rows, row_keys=row_keys, receipts=receipts):
            return 64 + sum(map(len, rows)) + sum(map(len, row_keys)) + (receipts.nbytes() if receipts else 0)
        case _:
            return 64


def _value_weight(value: Value) -> int:
    return sum(map(len, value.values)) + sum(map(len, value.keys)) + len(value.popped)
