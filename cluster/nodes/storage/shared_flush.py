"""One flush for all parts of a client's call (*pure*).

A call for several timelines is split among their first replicas, so each replica gets it in up to three pieces: its own
`Write`, and the accepts of each peer. If it flushed for the first, the others would wait for a second flush. So each
piece names the call and the replicas that got a part (`SplitCall`), and the flush waits for the last piece. That costs
the call nothing: a replica's own vote is of no use before a peer's has come back.

This decides only when a flush begins, never what may be sent before it. The flush does not wait

* if anything else waits for the disk: another write, a read, or a call that is complete;
* longer than `LONGEST_WAIT_S`;
* for a replica whose last piece came later than that, or never. So a peer that is dead, slow or far costs one wait.
"""

from __future__ import annotations

from ...model.messages import Accepted, AcceptedAll, Chosen, ChosenAll, PeerBatch, SplitCall

LONGEST_WAIT_S = 0.01  # enough for the way from a busy peer in another zone; a call waits for that peer in any case
MAX_CALLS = 64  # incomplete ones that are remembered
_WHOLE: SplitCall = (b"", 0)  # lacks no piece, so the peer flushes at once
_UNANSWERED = frozenset((Accepted, AcceptedAll, Chosen, ChosenAll))  # what is left of earlier calls: it needs no flush


class SharedFlush:
    """The incomplete calls of one node, and how long its next flush waits for them."""

    def __init__(self, replica: int, replicas: int) -> None:
        self._replica = replica
        self._replicas = replicas
        self._calls: dict[SplitCall, tuple[float, int]] = {}  # end of the wait, and the missing replicas; oldest first
        self._unsent: dict[int, list[SplitCall]] = {peer: [] for peer in range(replicas) if peer != replica}
        self._late = 0  # replicas that are not waited for; as in all such sets, a bit each
        self._awaited: SplitCall | None = None  # the first call with a piece in the next flush
        self._is_needed = False  # whether the next flush has more than pieces of incomplete calls
        self._has_whole_call = False  # whether it has a `Write` that is no part of a larger call

    @property
    def has_unsent(self) -> bool:
        """Whether peers still lack this node's piece of a call: first entries leave only after a flush."""
        return any(self._unsent.values())

    def hurry(self) -> None:
        """Let the next flush wait for nothing."""
        self._is_needed = True

    def note_write(self, call: SplitCall | None, now: float) -> None:
        """Record a client's `Write`. `call`: None if no other replica got a part."""
        if call is None:
            self._is_needed = self._has_whole_call = True
            return
        self._note_piece(call, self._replica, now)
        for unsent in self._unsent.values():
            if len(unsent) < MAX_CALLS:
                unsent.append(call)

    def announce(self, peer: int, batch: PeerBatch) -> None:
        """Name the calls of the last `Write` messages in a batch that is about to be sent."""
        if self._unsent[peer]:
            batch.calls, self._unsent[peer] = self._unsent[peer], []
            if self._has_whole_call:
                batch.calls.append(_WHOLE)

    def note_batch(self, batch: PeerBatch, now: float) -> None:
        """Record a peer's batch."""
        if batch.calls and batch.boot_id[0] in self._unsent:
            for call in batch.calls:
                self._note_piece(call, batch.boot_id[0], now)
        elif not _UNANSWERED.issuperset(map(type, batch.messages)):
            self._is_needed = True

    def _note_piece(self, call: SplitCall, replica: int, now: float) -> None:
        calls, bit = self._calls, 1 << replica
        until, missing = calls.get(call) or (now + LONGEST_WAIT_S, call[1] % (1 << self._replicas))
        self._late = self._late | bit if now > until else self._late & ~bit
        missing &= ~bit
        if missing & ~self._late and now <= until:
            self._awaited = self._awaited or call
        else:
            self._is_needed = True
        if not missing:
            calls.pop(call, None)
            return
        calls[call] = until, missing
        if len(calls) > MAX_CALLS:
            del calls[next(iter(calls))]

    def wait_until(self, now: float) -> float:
        """Return until when the flush that is due should wait. If that is 0, it has to begin now."""
        if self._awaited is not None and not self._is_needed:
            until, missing = self._calls.get(self._awaited, (0.0, 0))
            if now < until:
                return until
            self._late |= missing
        self.reset()
        return 0.0

    def reset(self) -> None:
        """Record that nothing which has arrived so far waits for another flush."""
        self._awaited, self._is_needed, self._has_whole_call = None, False, False
