"""Compatibility code: notes that name the timelines with chunks (`chunks.py`), which spare the sink a search (*pure*).

They are the items of one internal timeline. Chunks still arrive from old clients through a gateway, and from old
exports and backups of a table: whoever passes them on to the storage nodes has *announced* them first. All others are
*found* by the sink's search. The sink deletes a note once its timeline has no chunks.

Each note is preceded by a write to a timeline beside the record of the sink's runs. So while the group with the notes
is down, the sink can still tell that there are none.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from hashlib import blake2b

from ..blocks.erasure_rounds import run_timeline
from ..errors import TimeTierError, Unavailable
from ..keys import bucket_of, item_key, timeline_key
from ..messages import DELETE, PUT
from ..placement.bucket_timelines import timeline_in_bucket
from ..scripting.effects import Script
from ..scripting.view import View
from ..timelines.chunks import MIN_CHUNK_KEY_BYTES, REFERENCE, is_chunk_key
from .transport.reads_and_writes import write
from .transport.write_requests import PlainPuts, WriteRequest

FOUND, ANNOUNCED = 0, 1  # the kind of a note, which is its timestamp
_NOTES_AT_ONCE = 1_000


def notes_timeline(view: View) -> bytes:
    """Return the key of the timeline that holds the notes."""
    return timeline_key(b"_timetier", b"chunks", view.routing.topology.buckets)


def flag_timeline(view: View) -> bytes:
    """Return the key of the timeline that has a version once there may be notes. It never has an item."""
    buckets = view.routing.topology.buckets
    return timeline_in_bucket(b"chunks", bucket_of(run_timeline(buckets)), buckets)


def note_key(kind: int, timeline: bytes) -> bytes:
    """Return the item key of a note. Its value is `timeline`, which may be too long for an id."""
    return item_key(kind, blake2b(timeline, digest_size=16).digest())


def brings_chunks(request: WriteRequest) -> bool:
    """Return whether a request writes a chunk, or reserves a place."""
    for key in request.keys:
        if len(key) >= MIN_CHUNK_KEY_BYTES and PUT in request.kinds and is_chunk_key(key):
            return True
    return REFERENCE in request.values


def to_announce(requests: Sequence[WriteRequest]) -> set[bytes]:
    """Return the timelines to which these requests bring chunks."""
    is_plain = type(requests) is PlainPuts and (
        max(map(len, requests.keys), default=0) < MIN_CHUNK_KEY_BYTES and REFERENCE not in requests.values
    )
    return set() if is_plain else {request.timeline for request in requests if brings_chunks(request)}


def write_notes(view: View, kind: int, timelines: Collection[bytes], timeout_s: float) -> Script[None]:
    """Write a note for each timeline. Raises Unavailable."""
    ordered = sorted(timelines)
    requests = []
    if ordered:
        requests.append(WriteRequest(flag_timeline(view), bytes((DELETE,)), [item_key(0)], [b""]))
    for start in range(0, len(ordered), _NOTES_AT_ONCE):
        part = ordered[start : start + _NOTES_AT_ONCE]
        keys = [note_key(kind, timeline) for timeline in part]
        requests.append(WriteRequest(notes_timeline(view), bytes((PUT,)) * len(part), keys, part))
    for request in requests:
        (outcome,) = yield from write(view, [request], timeout_s)
        if isinstance(outcome, TimeTierError):
            raise Unavailable(f"the chunks of a large value can't be noted for the sink ({outcome.message})")
