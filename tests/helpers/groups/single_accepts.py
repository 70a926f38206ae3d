"""An accept batch as the single messages that it stands for."""

from __future__ import annotations

from timetier.cluster.model.messages import Accept, Accepts, unpack_i64
from timetier.cluster.nodes.replica.state.loops import accept_batch_values


def singles(message: Accepts) -> list[Accept]:
    """Return the entries of an accept batch as a list of single messages."""
    ballot, entries = (0, message.boot_id), unpack_i64(message.entries)
    columns = zip(message.timelines, entries, accept_batch_values(message, entries), strict=True)
    return [Accept(key, entry, ballot, message.before, value) for key, entry, value in columns]
