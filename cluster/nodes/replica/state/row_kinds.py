"""The kinds of rows that a replica keeps. The first byte of a row's key says which kind it is (*pure*).

To add a kind, add a line to the table below. Its traits decide whether a move, erasure and the count of bytes see it,
and its `Damage` what a replica does when a bad block has taken such rows.
A kind of which a replica keeps a copy in memory also needs a case in `MovedCleanup._forget`. A new kind is a new
format: see docs/internals/changing-formats.md. One that is `OF_REPLICA` needs a line in `upkeep/adoption.py`.
"""

from __future__ import annotations

import enum
from typing import Annotated

from ....model.messages import KEPT_CHANGES


class Trait(enum.Flag):
    """What must be done with the rows of a kind."""

    OF_REPLICA = 0  # they stay where they are when buckets move
    OF_BUCKET = enum.auto()  # the key goes on with a bucket, and the rows are deleted when that has moved away
    COPIED = enum.auto()  # a small timeline takes them along when it moves; rows of other kinds are made anew
    HOLDS_ITEMS = enum.auto()  # they have ids or values of items, so that erasure must rewrite their files
    COUNTED = enum.auto()  # their bytes are added to those of a table's items
    OF_LOG = enum.auto()  # they follow from a timeline's log, and are deleted with it when it is relearned


class Damage(enum.Enum):
    """What follows if rows of a kind were in a damaged block; see `upkeep/gaps.py`."""

    LOSES_NAMES = enum.auto()  # of timelines, which are lost with their votes
    LOSES_VOTES = enum.auto()  # and so the timelines
    LOSES_ITEMS = enum.auto()  # and so the timelines, but not their votes
    LOSES_RECEIPTS = enum.auto()  # the same, if the replica has ever had any
    LOSES_STAGED = enum.auto()  # the same for each timeline with a redirect
    REPEATS_TASKS = enum.auto()  # of their buckets
    DROPS_DERIVED = enum.auto()  # such rows of their buckets are deleted, and derived again when they are needed
    OWN_RULE = enum.auto()  # it needs a case in `close_gaps`, and a line in `OWN_RULES` there
    NOTHING = enum.auto()  # nothing depends on their presence


TRAITS: dict[bytes, Trait] = {}
"""The traits of each kind, in the order of the table."""
DAMAGE: dict[bytes, Damage] = {}


def _kind(letter: bytes, traits: Trait, damage: Damage) -> bytes:
    assert letter not in TRAITS, f"two kinds of rows begin with {letter!r}"
    TRAITS[letter] = traits
    DAMAGE[letter] = damage
    return letter


# `L timeline entry`: the `Record` that was accepted last at this position of the log. It has keys, but no values.
LOG = _kind(b"L", Trait.OF_BUCKET | Trait.COPIED | Trait.HOLDS_ITEMS | Trait.COUNTED | Trait.OF_LOG, Damage.LOSES_VOTES)
# `R timeline item-key version`: one version of an item, see `rows.py`. `version` is the entry that wrote it.
ITEM = _kind(b"R", Trait.OF_BUCKET | Trait.COPIED | Trait.HOLDS_ITEMS, Damage.LOSES_ITEMS)
# `C timeline entry`: a task of `upkeep/maintenance.py` is due once that entry is chosen.
TASK = _kind(b"C", Trait.OF_BUCKET | Trait.OF_LOG, Damage.REPEATS_TASKS)
# `Q bucket table`: bounds that spare the sink from scanning younger rows, see `sink_bounds.py`.
SINK_BOUNDS = _kind(b"Q", Trait.OF_BUCKET, Damage.DROPS_DERIVED)
# `B bucket`: a summary of the bucket's links, see `bucket_summaries.py`.
SUMMARY = _kind(b"B", Trait.OF_BUCKET, Damage.REPEATS_TASKS)
# `D bucket table ...`: the table's links, arranged for look-ups of one owner, see `link_directory.py`.
DIRECTORY = _kind(b"D", Trait.OF_BUCKET | Trait.HOLDS_ITEMS, Damage.DROPS_DERIVED)
# `V timeline`: it was wiped once. `W timeline`: and blocks still hold its items. See `wipes.py`.
WIPED = _kind(b"V", Trait.OF_BUCKET | Trait.COUNTED, Damage.REPEATS_TASKS)
HELD = _kind(b"W", Trait.OF_BUCKET, Damage.REPEATS_TASKS)
# `X bucket table`: it may have expired rows, see `expiry.py`.
EXPIRY = _kind(b"X", Trait.OF_BUCKET, Damage.REPEATS_TASKS)
# `I`, `K`, `P timeline ...`: what is remembered of requests with idempotency keys, see `receipts.py`.
RECEIPT_INDEX = _kind(b"I", Trait.OF_BUCKET | Trait.OF_LOG, Damage.LOSES_RECEIPTS)
RECEIPT = _kind(b"K", Trait.OF_BUCKET | Trait.COPIED | Trait.HOLDS_ITEMS | Trait.OF_LOG, Damage.LOSES_RECEIPTS)
POPPED = _kind(b"P", Trait.OF_BUCKET | Trait.COPIED | Trait.HOLDS_ITEMS | Trait.OF_LOG, Damage.LOSES_RECEIPTS)
# `A timeline entry`: records that were trimmed from the log up to that entry, see `log_archive.py`.
ARCHIVE = _kind(b"A", Trait.OF_BUCKET | Trait.HOLDS_ITEMS | Trait.OF_LOG, Damage.NOTHING)
# `E timeline entry`: entries up to that one which have left the log, for consumer groups, see `kept_changes.py`.
KEPT: Annotated[bytes, KEPT_CHANGES] = _kind(b"E", Trait.OF_BUCKET | Trait.COPIED | Trait.HOLDS_ITEMS, Damage.NOTHING)
# `M timeline`: its `TimelineMeta`, with the promise, and how far the log was known to be chosen.
META = _kind(b"M", Trait.OF_BUCKET | Trait.COUNTED | Trait.OF_LOG, Damage.LOSES_NAMES)
# `S area name`, `U prefix`: rows of a state that is arriving, or is not yet in its place, see `staging.py`.
STAGED = _kind(b"S", Trait.OF_REPLICA | Trait.HOLDS_ITEMS, Damage.LOSES_STAGED)
REDIRECT = _kind(b"U", Trait.OF_REPLICA | Trait.HOLDS_ITEMS, Damage.LOSES_STAGED)
# `J boot number`: which timelines an engine batch has changed, see `journal.py`.
JOURNAL = _kind(b"J", Trait.OF_REPLICA, Damage.OWN_RULE)
# `T boot number`: timelines to visit when their changes are old, see `trim_queue.py`.
TRIM_QUEUE = _kind(b"T", Trait.OF_REPLICA, Damage.OWN_RULE)
# `Y timeline`: an operator has accepted its loss, and not all that follows is done, see `accepted_losses.py`.
ACCEPTED_LOSS = _kind(b"Y", Trait.OF_REPLICA, Damage.OWN_RULE)
# `N name`: facts of the replica itself, such as its identity, and the greatest boot seen of each peer.
FACT = _kind(b"N", Trait.OF_REPLICA, Damage.OWN_RULE)


def having(trait: Trait) -> list[bytes]:
    """Return the kinds with a trait, in the order of the table."""
    return [kind for kind, traits in TRAITS.items() if traits & trait]


def with_damage(*damages: Damage) -> list[bytes]:
    """Return the kinds whose damage has one of these consequences, in the order of the table."""
    return [kind for kind, damage in DAMAGE.items() if damage in damages]


def end_of(kind: bytes) -> bytes:
    """Return the least key above all rows of a kind."""
    return bytes((kind[0] + 1,))
