"""Messages by which a cluster finds out whether it owns a prefix in an object store; see `sink/ownership.py`."""

from __future__ import annotations

import msgspec

from .base import Message


class Marker(msgspec.Struct, frozen=True):
    """Content of an object that names the owner of its prefix. `stamps`: see `FolderStamp`, by replica of group 0."""

    token: str
    cluster_id: str = ""
    namespace: str = ""
    stamps: list[str] = []


class AskMarkers(Message):
    """Request to a cold node for the markers under its prefix."""


class Markers(Message):
    """Response to `AskMarkers`: those that exist. `is_vacant`: there is none, and no other object either."""

    found: list[Marker]
    is_vacant: bool = False


class PutMarker(Message):
    """Request to a cold node to write the marker with this number, 1 or 2. Response: `Pong`."""

    number: int
    marker: Marker


class AskFolderStamp(Message):
    """Request to a storage node for the stamp of its folder."""


class FolderStamp(Message):
    """Response to `AskFolderStamp`: a text that stays the same for a folder, and differs in a copy of its files."""

    text: str
