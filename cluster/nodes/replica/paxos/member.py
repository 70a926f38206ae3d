"""A replica as a member of its group: whether it may vote, and which lives of its peers count (*pure*).

States:

* `joining`: answers nothing until its peers confirm that they have recorded this life. One confirmation is enough if
  the other peer does not answer for a while. This detects a data folder restored from an old copy.
* `voting`: takes part in quorums.
* `fenced`: a peer has seen a life or a write of this replica that this folder does not know. It must not vote again.
* `learning`: its data was lost. It accepts entries and states, and is in no quorum.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from ....errors import Unavailable
from ....model.lives import decode_life, encode_life, follows, is_earlier_boot
from ....model.messages import NO_LIFE, Life, PeerBatch, PeerMessage, boot_of, incarnation_of, replica_of
from ..state.core import Core
from ..state.rows import life_key

JOINING, VOTING, FENCED, LEARNING = "joining", "voting", "fenced", "learning"
HELLO_S = 0.2
JOIN_S = 1.0  # how long to wait for the other peer once one has confirmed this life
ALONE_S = 10.0  # without a message from a majority for this long, a replica may lack what others have chosen


class Member:
    """The part of a `Replica` that exchanges lives with its peers; see there for `past` and `learner`."""

    def __init__(self, core: Core, past: Sequence[int], *, learner: bool, close_step: Callable[[float], None]) -> None:
        """`close_step`: moves all that waits for the end of the step into the outbox."""
        self.core = core
        self._close_step = close_step
        self.past = list(past)
        self.confirmed: set[int] = set()  # peers that have recorded this life
        self._usual: dict[int, tuple[Life, int, int]] = {}  # by peer: the lives named in its batches, once checked
        if learner:
            self.state, self.reason = LEARNING, "copying lost data from its peers"
        elif self.core.peers:
            self.state, self.reason = JOINING, "waiting for a peer to confirm this incarnation and boot"
        else:
            self.state, self.reason = VOTING, ""
        self._hello_at = 0.0
        self._join_at = math.inf
        self._hello = False
        self._life_batch = 0  # engine batch that holds the last change of a peer's life
        self._heard_at = dict.fromkeys(self.core.peers, -math.inf)
        for peer in self.core.peers:
            row = core.engine.get(life_key(peer))
            if row is not None:
                self.core.know_life(decode_life(row))

    def require_voting(self) -> None:
        """Check that this replica takes part in quorums. Raises Unavailable otherwise."""
        if self.state != VOTING:
            reason = f"storage replica {self.core.replica} is {self.state}: {self.reason}"
            raise Unavailable(reason, retry_after_s=HELLO_S)

    def greet_at_once(self) -> None:
        """Have the next step send each peer a batch, even an empty one."""
        self._hello_at = 0.0

    def note_lives(self, lives: Sequence[Life]) -> None:
        """Record the lives that a peer has recorded, so that a learner fences the same lives as that peer."""
        for life in lives:
            if replica_of(life) in self.core.peers and life > self.core.lives.get(replica_of(life), NO_LIFE):
                self._note_life(life)

    def fence(self, now: float, reason: str) -> None:
        """Stop voting for good, since this folder lacks something that the replica had stored."""
        self.state, self.reason = FENCED, reason
        self._close_step(now)
        self.core.outbox.messages.clear()  # votes too

    def _take_lives(self, now: float, sender: int, peer_batch: PeerBatch) -> bool:
        """Check and record the lives that a batch names. Return whether its messages count."""
        if sender not in self.core.peers or replica_of(peer_batch.life) != sender or min(peer_batch.life) < 0:
            return False
        self._heard_at[sender] = now
        mine = self.core.life
        if self._is_foreign(peer_batch.incarnation_seen, peer_batch.boot_seen):
            self.fence(
                now,
                f"replica {sender} knows a boot of this replica that is missing in its data folder (incarnation "
                f"{peer_batch.incarnation_seen}, boot {peer_batch.boot_seen}; this one is {incarnation_of(mine)}, "
                f"{boot_of(mine)}): the folder is an old copy",
            )
            return False
        known = self.core.lives.get(sender)
        if known is not None and not follows(peer_batch, known):
            self.core.counters.add("outdated_lives_refused")
            self._hello_at = min(self._hello_at, now + HELLO_S)  # our hello informs it that there was another life
            return False
        if peer_batch.life != known:
            self._note_life(peer_batch.life)
        if (peer_batch.incarnation_seen, peer_batch.boot_seen) == mine[1:]:
            self.confirmed.add(sender)
            if self.state == JOINING:
                self._join(now)
            else:
                self._usual[sender] = peer_batch.life, *mine[1:]
        return True

    def _join(self, now: float) -> None:
        """Start voting once every peer has confirmed this life, or one has and the other had `JOIN_S` to object."""
        everybody = len(self.confirmed) == len(self.core.peers)
        if self.state == JOINING and (everybody or (self.confirmed and now >= self._join_at)):
            self.state, self.reason = VOTING, ""

    def _is_foreign(self, incarnation: int, boot: int) -> bool:
        """Return whether a life of this replica that a peer has seen is neither the present one nor one of its past."""
        mine = self.core.life
        if (incarnation, boot) > mine[1:]:
            return True
        return incarnation == incarnation_of(mine) and boot != boot_of(mine) and not is_earlier_boot(boot, self.past)

    def _note_life(self, life: Life) -> None:
        """Record the greatest life of a peer. Nothing is sent to any peer before the record is durable."""
        if incarnation_of(life) != incarnation_of(self.core.lives.get(replica_of(life), NO_LIFE)):
            self.confirmed.discard(replica_of(life))  # the confirmation came from an incarnation that no longer exists
        self.core.know_life(life)
        self._usual.pop(replica_of(life), None)
        self.core.engine.put(life_key(replica_of(life)), encode_life(life))
        self._life_batch = self.core.engine.sequence
        self._hello = True  # it may be waiting for our confirmation

    def _wait_to_join(self, now: float) -> None:
        """Start the grace period in which a silent peer may still object, or join once it is over."""
        self._join_at = min(self._join_at, now + JOIN_S)
        self._join(now)

    def _greet(self, now: float) -> None:
        """Schedule a batch to every peer, even an empty one; repeat it soon while a confirmation is missing."""
        waits = self.state == JOINING or (self.state == LEARNING and len(self.confirmed) < len(self.core.peers))
        self._hello_at = now + (HELLO_S if waits else 10 * HELLO_S)
        self._hello = True

    def _is_alone(self, now: float) -> bool:
        """Return whether too few peers for a majority have sent anything for a while."""
        heard = sum([at > now - ALONE_S for at in self._heard_at.values()])
        return heard + 1 < self.core.majority

    def _peer_batch(self, peer: int, messages: list[PeerMessage], placed: int) -> PeerBatch:
        """Return a frame with messages for one peer. `placed`: see `PeerBatch`."""
        # A learner has lost the lives that it knew, so it can't confirm any other replica's life.
        known = NO_LIFE if self.state == LEARNING else self.core.lives.get(peer, NO_LIFE)
        _, incarnation, boot = known
        self.core.counters.totals["peer_batches"] += 1
        self.core.counters.totals["peer_messages"] += len(messages)
        past = [] if peer in self.confirmed else self.past
        return PeerBatch(self.core.life, incarnation, boot, messages, past, placed=placed)
