"""A replica as a member of its group: whether it may vote, and which lives of its peers count (*pure*).

States:

* `joining`: answers nothing until its peers confirm that they have recorded this boot. One confirmation is enough if
  the other peer does not answer for a while. This detects a data folder restored from an old copy.
* `voting`: takes part in quorums.
* `fenced`: a peer has seen a boot or a write of this replica that this folder does not know. It must not vote again.
* `learning`: its data was lost. It accepts entries and states, and is in no quorum.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from ....errors import Unavailable
from ....model.boot_ids import decode_boot_id, encode_boot_id, follows, is_earlier_boot
from ....model.messages import NO_BOOT_ID, BootId, PeerBatch, PeerMessage, boot_of, incarnation_of, replica_of
from ..state.core import Core
from ..state.rows import boot_id_key

JOINING, VOTING, FENCED, LEARNING = "joining", "voting", "fenced", "learning"
HELLO_S = 0.2
JOIN_S = 1.0  # how long to wait for the other peer once one has confirmed this boot
ALONE_S = 10.0  # without a message from a majority for this long, a replica may lack what others have chosen


class Member:
    """The part of a `Replica` that exchanges boots with its peers; see there for `past` and `learner`."""

    def __init__(self, core: Core, past: Sequence[int], *, learner: bool, close_step: Callable[[float], None]) -> None:
        """`close_step`: moves all that waits for the end of the step into the outbox."""
        self.core = core
        self._close_step = close_step
        self.past = list(past)
        self.confirmed: set[int] = set()  # peers that have recorded this boot
        self._usual: dict[int, tuple[BootId, int, int]] = {}  # by peer: the boots named in its batches, once checked
        if learner:
            self.state, self.reason = LEARNING, "copying lost data from its peers"
        elif self.core.peers:
            self.state, self.reason = JOINING, "waiting for a peer to confirm this incarnation and boot"
        else:
            self.state, self.reason = VOTING, ""
        self._hello_at = 0.0
        self._join_at = math.inf
        self._hello = False
        self._boot_batch = 0  # engine batch that holds the last change of a peer's boot
        self._heard_at = dict.fromkeys(self.core.peers, -math.inf)
        for peer in self.core.peers:
            row = core.engine.get(boot_id_key(peer))
            if row is not None:
                self.core.know_boot_id(decode_boot_id(row))

    def require_voting(self) -> None:
        """Check that this replica takes part in quorums. Raises Unavailable otherwise."""
        if self.state != VOTING:
            reason = f"storage replica {self.core.replica} is {self.state}: {self.reason}"
            raise Unavailable(reason, retry_after_s=HELLO_S)

    def greet_at_once(self) -> None:
        """Have the next step send each peer a batch, even an empty one."""
        self._hello_at = 0.0

    def note_boot_ids(self, boot_ids: Sequence[BootId]) -> None:
        """Record the boots that a peer has recorded, so that a learner fences the same boots as that peer."""
        for boot_id in boot_ids:
            if replica_of(boot_id) in self.core.peers and boot_id > self.core.boot_ids.get(
                replica_of(boot_id), NO_BOOT_ID
            ):
                self._note_boot_id(boot_id)

    def fence(self, now: float, reason: str) -> None:
        """Stop voting for good, since this folder lacks something that the replica had stored."""
        self.state, self.reason = FENCED, reason
        self._close_step(now)
        self.core.outbox.messages.clear()  # votes too

    def _take_boot_ids(self, now: float, sender: int, peer_batch: PeerBatch) -> bool:
        """Check and record the boots that a batch names. Return whether its messages count."""
        if sender not in self.core.peers or replica_of(peer_batch.boot_id) != sender or min(peer_batch.boot_id) < 0:
            return False
        self._heard_at[sender] = now
        mine = self.core.boot_id
        if self._is_foreign(peer_batch.incarnation_seen, peer_batch.boot_seen):
            self.fence(
                now,
                f"replica {sender} knows a boot of this replica that is missing in its data folder (incarnation "
                f"{peer_batch.incarnation_seen}, boot {peer_batch.boot_seen}; this one is {incarnation_of(mine)}, "
                f"{boot_of(mine)}): the folder is an old copy",
            )
            return False
        known = self.core.boot_ids.get(sender)
        if known is not None and not follows(peer_batch, known):
            self.core.counters.add("outdated_lives_refused")
            self._hello_at = min(self._hello_at, now + HELLO_S)  # our hello informs it that there was another boot
            return False
        if peer_batch.boot_id != known:
            self._note_boot_id(peer_batch.boot_id)
        if (peer_batch.incarnation_seen, peer_batch.boot_seen) == mine[1:]:
            self.confirmed.add(sender)
            if self.state == JOINING:
                self._join(now)
            else:
                self._usual[sender] = peer_batch.boot_id, *mine[1:]
        return True

    def _join(self, now: float) -> None:
        """Start voting once every peer has confirmed this boot, or one has and the other had `JOIN_S` to object."""
        everybody = len(self.confirmed) == len(self.core.peers)
        if self.state == JOINING and (everybody or (self.confirmed and now >= self._join_at)):
            self.state, self.reason = VOTING, ""

    def _is_foreign(self, incarnation: int, boot: int) -> bool:
        """Return whether a boot of this replica that a peer has seen is neither the present one nor one of its past."""
        mine = self.core.boot_id
        if (incarnation, boot) > mine[1:]:
            return True
        return incarnation == incarnation_of(mine) and boot != boot_of(mine) and not is_earlier_boot(boot, self.past)

    def _note_boot_id(self, boot_id: BootId) -> None:
        """Record the greatest boot of a peer. Nothing is sent to any peer before the record is durable."""
        if incarnation_of(boot_id) != incarnation_of(self.core.boot_ids.get(replica_of(boot_id), NO_BOOT_ID)):
            # the confirmation came from an incarnation that no longer exists
            self.confirmed.discard(replica_of(boot_id))
        self.core.know_boot_id(boot_id)
        self._usual.pop(replica_of(boot_id), None)
        self.core.engine.put(boot_id_key(replica_of(boot_id)), encode_boot_id(boot_id))
        self._boot_batch = self.core.engine.sequence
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
        # A learner has lost the boots that it knew, so it can't confirm any other replica's boot.
        known = NO_BOOT_ID if self.state == LEARNING else self.core.boot_ids.get(peer, NO_BOOT_ID)
        _, incarnation, boot = known
        self.core.counters.totals["peer_batches"] += 1
        self.core.counters.totals["peer_messages"] += len(messages)
        past = [] if peer in self.confirmed else self.past
        return PeerBatch(self.core.boot_id, incarnation, boot, messages, past, placed=placed)
