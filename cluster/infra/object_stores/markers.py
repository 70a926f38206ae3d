"""Reads and writes the two marker objects that record who owns a prefix. `sink/ownership.py` has the protocol."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from ...errors import InvalidRequest, Unavailable
from ...model.messages import AskMarkers, Marker, Markers, Pong, PutMarker
from .store import LIST_PAGE, NoSuchKey, ObjectStore

MARKER_KEYS = {1: "owner-1.json", 2: "owner-2.json"}
OWNER_REASON = "owner"
"""The `reason` of Unavailable when the sender does not own the prefix. Retrying at another node will not help."""

_MAX_BYTES = 4_096


async def require_owner(store: ObjectStore, url: str, tokens: Collection[str]) -> None:
    """Raise Unavailable unless both markers have one of these tokens.

    Call this for each message, after it has arrived. Success proves that the sender still owned the prefix when it
    chose what to remove. However late the removal runs, it cannot hit an object of a later owner. No clock is involved.
    """
    found = await _read(store)
    if len(found) < len(MARKER_KEYS) or any(marker.token not in tokens for marker in found):
        message = f"this run may not write or remove under {url}: another run or cluster has claimed it"
        raise Unavailable(message, reason=OWNER_REASON)


async def answer_markers(store: ObjectStore, message: AskMarkers | PutMarker) -> Markers | Pong:
    """Carry out a request about the markers. Raises Unavailable, InvalidRequest."""
    if isinstance(message, PutMarker):
        if message.number not in MARKER_KEYS:
            raise InvalidRequest(f"number={message.number}: a marker has the number 1 or 2")
        await store.put(MARKER_KEYS[message.number], msgspec.json.encode(message.marker))
        return Pong()
    if found := await _read(store):
        return Markers(found)
    # Ignore empty objects, which are folder markers and never written by a cluster, and the test objects of `probe.py`.
    listed = await store.list("")
    if len(listed) < LIST_PAGE and all(not one.size or one.name.startswith("probe/") for one in listed):
        return Markers([], is_vacant=True)
    return Markers(await _read(store))  # the listing may show a claim that has been made meanwhile


async def _read(store: ObjectStore) -> list[Marker]:
    found = []
    for key in MARKER_KEYS.values():
        try:
            found.append(msgspec.json.decode((await store.get(key, 0, _MAX_BYTES)).data, type=Marker))
        except NoSuchKey:
            continue
        except (msgspec.MsgspecError, ValueError):
            found.append(Marker(""))  # a damaged marker matches no token
    return found
