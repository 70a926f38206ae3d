"""Who may propose in round 0, that is, without a `Prepare`; and why that is safe (*pure*).

Round 0 of an entry belongs to one replica: the one whose boot proposed the entry before (its *origin*), and for entry 1
the replica of first priority. Its ballots `(0, boot_id)` are the lowest of the entry. Every other replica can take the
entry at any time by a higher round, as in plain Paxos.

**The right.** The origin itself knows all that it has sent. So it proposes at once, and votes for its value. So does
the first incarnation for entry 1, which it makes durable before it sends it.

**An offer.** A later boot of that replica does not know this: an earlier one may have sent a value, and crashed before
its own disk had it. Both peers may have accepted that value, which is then chosen. So the later boot *offers* its
value, in the same `Accept`, under three rules:

1. It offers only if it has neither promised nor accepted anything for the entry. It stores the value at the ballot
   `OFFERED`, which is below all others and never counts as a vote.
2. A peer accepts an offer only if it has accepted nothing else for the entry, not even at a lower ballot.
3. The proposer votes only after a peer has accepted. Usually it need not: the two peers are a majority. If the second
   one is late, the proposer's vote costs a second flush of its disk, but no further message.

Paxos allows any value at ballot b if a majority has accepted nothing below b, and never will. When a peer accepts an
offer, that peer and the proposer are such a majority of three. The peer has nothing by rule 2, and its acceptance
refuses lower ballots from then on. The proposer has nothing by rule 1. The only lower ballots are those of its own
earlier boots, for which it can't vote any more, since replicas send nothing to themselves. So by rules 2 and 3 there is
a vote at b only if the value is allowed at b: the `Accept` has done the work of the `Prepare`, too.

A promise may report a value at `OFFERED`. Any vote outranks it, so it is proposed again only where any value may be.
An offer that a crash loses does no harm: the next boot has a higher ballot, and follows the same rules.

After a move of buckets the origin may be a boot of another group. Only greater boots offer, so none that follows them
can take itself for the origin. An entry of a restored backup has no origin, and the next one needs a `Prepare`.

A node lets its replica offer only once it has caught up with a peer. Safety does not need that. But an offer for an
entry that the peers have long trimmed would end with an unknown outcome, where a `Prepare` gives a plain refusal.
"""

from __future__ import annotations

from collections.abc import Sequence

from ....model.keys import first_replicas
from ....model.messages import Ballot, BootId, incarnation_of, replica_of, round_of
from ..state.replica_state import FIRST_INCARNATION
from ..state.timeline import Timeline

REPLICAS_FOR_OFFERS = 3  # the proposer and one peer must be a majority, and so must the peers alone


def may_propose(
    boot_id: BootId, timelines: Sequence[Timeline | None], replicas: int, *, with_offers: bool
) -> list[bool]:
    """Return, for each timeline, whether round 0 of its next entry is open to a boot: by right, or for an offer."""
    with_offers = with_offers and replicas == REPLICAS_FOR_OFFERS
    earliest = (replica_of(boot_id), 0, 0) if with_offers else boot_id
    found = [timeline is not None and earliest <= timeline.origin <= boot_id for timeline in timelines]
    if not all(found) and (with_offers or incarnation_of(boot_id) == FIRST_INCARNATION):
        new = {
            index: timeline.key
            for index, timeline in enumerate(timelines)
            if timeline is not None and not timeline.chosen
        }
        for index, first in zip(new, first_replicas(list(new.values()), replicas), strict=True):
            found[index] = first == replica_of(boot_id)
    return found


def must_offer(boot_id: BootId, timeline: Timeline) -> bool:
    """Return whether a boot that `may_propose` lacks the right, and can only offer."""
    return timeline.origin != boot_id if timeline.chosen else incarnation_of(boot_id) != FIRST_INCARNATION


def batch_to_flush_first(entry: int, ballot: Ballot, batch: int) -> int:
    """Return the engine batch that must be durable before a proposal is sent, 0 for none. `batch` has its value.

    The right to entry 1 outlives a restart, and only the disk shows a later boot that it was used.
    """
    return batch if entry == 1 and not round_of(ballot) else 0
