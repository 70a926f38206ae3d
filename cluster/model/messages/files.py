"""Messages by which a replica that has lost its data copies the files of a peer, its *donor*."""

from __future__ import annotations

from .base import Message


class AskCheckpoint(Message):
    """Request for a checkpoint of the database, in place of any earlier one, if that has at least `least_bytes`."""

    least_bytes: int


class CheckpointFiles(Message):
    """Response to `AskCheckpoint`. `files`: their sizes. `engine`: the version of rocksdict.

    `last_write`: the files have the database's writes up to this number. `swept_us`: they may have values that were
    deleted since then. `checkpoint`: its name in further requests. The rest describes the donor; `placed` is its
    placement version.
    """

    files: dict[str, int]
    engine: str = ""
    last_write: int = 0
    swept_us: int = 0
    checkpoint: str = ""
    donor: int = -1
    incarnation: int = 0
    cluster_version: int = 0
    placed: int = 0


class AskCheckpointPiece(Message):
    """Request for a piece of a file, of at most `limit_bytes`."""

    checkpoint: str
    name: str
    offset: int
    limit_bytes: int


class CheckpointPiece(Message):
    """Response to `AskCheckpointPiece`. `data`: None if the checkpoint is gone. `crc`: its CRC-32C.

    `share`: of the time that the copy may take; the caller pauses for the rest.
    """

    data: bytes | None
    crc: int = 0
    share: float = 1.0


class ReleaseCheckpoint(Message):
    """One-way: these files are no longer needed; None for the whole checkpoint."""

    checkpoint: str
    names: list[str] | None
