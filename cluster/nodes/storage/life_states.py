"""The states of a storage node's life cycle, and which may follow which (*pure*). `life_cycle.py` goes through them.

| state | the node | until |
|---|---|---|
| `NEW` | has not opened its data yet | its start |
| `OPEN` | has a boot: an open engine with a replica on top | an error, or it has relearned timelines |
| `LEARNING` | has a boot that copies lost data from its peers, and does not vote | the copy is complete and durable |
| `RENEWING` | has ended a boot in good order, since the next one will have lost less | that begins, at once |
| `CUTTING` | has met a bad block, and waits to read it again or cuts it out | the next boot begins |
| `REOPENING` | has met any other error, and retries | the next boot begins, or it gives up its data |
| `AWAITING_PEERS` | has given up its data, and prepares a new incarnation | all peers vote, and any files are copied |
| `STOPPED` | has closed its data for good | |
"""

from __future__ import annotations

from enum import Enum, auto


class LifeState(Enum):
    """See the module's docstring."""

    NEW = auto()
    OPEN = auto()
    LEARNING = auto()
    RENEWING = auto()
    CUTTING = auto()
    REOPENING = auto()
    AWAITING_PEERS = auto()
    STOPPED = auto()

    @property
    def has_boot(self) -> bool:
        """Whether the node has a replica."""
        return self in (LifeState.OPEN, LifeState.LEARNING)

    def may_become(self, following: LifeState) -> bool:
        """Return whether a state may follow this one. A node can be stopped in any."""
        return following is LifeState.STOPPED or following in _FOLLOWERS[self]


_RETRIES = {LifeState.CUTTING, LifeState.REOPENING}  # which one, depends on the last error

_FOLLOWERS: dict[LifeState, set[LifeState]] = {
    LifeState.NEW: {LifeState.OPEN, LifeState.LEARNING, LifeState.AWAITING_PEERS, *_RETRIES},
    LifeState.OPEN: {LifeState.RENEWING, LifeState.AWAITING_PEERS, *_RETRIES},
    # A cut may follow only in the moment after it has recorded that its copy is complete.
    LifeState.LEARNING: {LifeState.OPEN, LifeState.AWAITING_PEERS, *_RETRIES},
    LifeState.RENEWING: {LifeState.OPEN, *_RETRIES},
    # Data is never given up while a cut may save it.
    LifeState.CUTTING: {LifeState.OPEN, *_RETRIES},
    LifeState.REOPENING: {LifeState.OPEN, LifeState.LEARNING, LifeState.AWAITING_PEERS, *_RETRIES},
    # A replica that has given up its data never votes before it has learned.
    LifeState.AWAITING_PEERS: {LifeState.LEARNING},
    LifeState.STOPPED: set(),
}
