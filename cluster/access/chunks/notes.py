"""Migration: notes that name the timelines with chunks (`chunks/layout.py`), which spare a search (*pure*).

They are the items of one internal timeline. A note is *found* by the search or by a restore. Or it was *announced* by a
program or gateway of release 0.8 or earlier, before it passed chunks on. It is deleted once its timeline has no chunks.

Each note is preceded by a write to a timeline beside the record of the sink's runs. So while the group with the notes
is down, the sink can still tell that there are none.
"""

from __future__ import annotations

from collections.abc import Collection
from hashlib import blake2b

from ...errors import TimeTierError, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.blocks.erasure_rounds import run_timeline
from ...model.keys import bucket_of, item_key
from ...model.messages import DELETE, PUT
from ...model.timelines.internal import Internal
from ..requests.reads_and_writes import write
from ..requests.write_requests import WriteRequest

FOUND, ANNOUNCED = 0, 1  # the kind of a note, which is its timestamp
_NOTES_AT_ONCE = 1_000


def notes_timeline(view: View) -> bytes:
    """Return the key of the timeline that holds the notes."""
    return Internal.CHUNKS.timeline(view.routing.topology.buckets)


def flag_timeline(view: View) -> bytes:
    """Return the key of the timeline that has a version once there may be notes. It never has an item."""
    buckets = view.routing.topology.buckets
    return Internal.CHUNKS.in_bucket(bucket_of(run_timeline(buckets)), buckets)


def unannounced_timeline(buckets: int) -> bytes:
    """Return the key of the timeline that has a version once there may be chunks without a note, as after a restore."""
    return Internal.RESTORE.timeline(buckets)


def unannounced_request(buckets: int) -> WriteRequest:
    """Return the write after which the sink searches for chunks."""
    return WriteRequest(unannounced_timeline(buckets), bytes((DELETE,)), [item_key(0)], [b""])


def note_key(kind: int, timeline: bytes) -> bytes:
    """Return the item key of a note. Its value is `timeline`, which may be too long for an id."""
    return item_key(kind, blake2b(timeline, digest_size=16).digest())


def write_notes(view: View, timelines: Collection[bytes], timeout_s: float) -> Script[None]:
    """Write a note for each timeline. Raises Unavailable."""
    ordered = sorted(timelines)
    requests = []
    if ordered:
        requests.append(WriteRequest(flag_timeline(view), bytes((DELETE,)), [item_key(0)], [b""]))
    for start in range(0, len(ordered), _NOTES_AT_ONCE):
        part = ordered[start : start + _NOTES_AT_ONCE]
        keys = [note_key(FOUND, timeline) for timeline in part]
        requests.append(WriteRequest(notes_timeline(view), bytes((PUT,)) * len(part), keys, part))
    for request in requests:
        (outcome,) = yield from write(view, [request], timeout_s)
        if isinstance(outcome, TimeTierError):
            raise Unavailable(f"the chunks of a large value can't be noted for the sink ({outcome.message})")
