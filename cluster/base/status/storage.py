"""The parts of a storage node's status."""

from typing import NotRequired, TypedDict

STALLED = "stalled"  # the state of an actor whose disk hangs


class CatchUpStatus(TypedDict):
    """The progress of anti-entropy, in which a replica compares its timelines with those of its peers."""

    rounds: int  # rounds that reached every peer
    behind: int  # timelines in which the replica was behind in the last round
    is_caught_up: bool  # the last round reached enough peers to form a majority with this replica
    reason: NotRequired[str]  # why the comparison with a peer failed


class RejoinStatus(TypedDict):
    """The progress of a replica that copies its lost data from its peers."""

    phase: str  # "asking", "files", "checking", "adopting", "fencing" or "copying"; "verifying" only of release 0.9
    peer: int  # the replica that it copies from, or -1
    timelines: int
    bytes: int
    buckets_done: int  # in this phase, with this peer
    buckets: int
    verified: int  # timelines that release 0.9 has compared in the phase "verifying"; else 0
    mended: int  # those of them that it has copied again
    reason: str  # what it waits for, or ""
    files_bytes: int  # of the files that it begins with, 0 without
    percent: int  # of this phase, with this peer
    remaining_s: int | None  # likewise; in the phase "files" with their check. None if not known yet


class CopyCheckStatus(TypedDict):
    """The progress of a replica that has rejoined as a copy of one peer, and compares itself with the other one."""

    donor: int
    peer: int
    buckets_done: int
    buckets: int
    differing: int  # timelines
    remaining_s: int | None


class StorageScrubStatus(TypedDict):
    """How far a replica has read its own files, in search of damage."""

    state: str  # "waiting" or "running"
    percent: int | None  # an estimate, while it runs
    last_ended_at: float | None  # of the last round that has read all rows, in seconds since 1970


class SpaceStatus(TypedDict):
    """How far compactions have removed deleted data from the database's files."""

    waiting_bytes: int  # an estimate of what is deleted, but not yet compacted away
    erased_until_us: int  # data that was deleted before this time has left the files
    waits_for: str  # what delays the next compaction or purge, or ""
    erasure_overdue_s: NotRequired[float]  # by how much it is later than `erase_within` allows, or 0
    kept_files: NotRequired[list[str]]  # paths of damaged table files that no erasure reaches; only if there are any


class CapacityStatus(TypedDict):
    """Whether a node's settings fit its data."""

    timelines: int | None  # an estimate; None while the database is small
    shortages: list[str]  # what is too small, and what to set


class VersionCacheStatus(TypedDict):
    """The cache of the timelines' versions."""

    entries: int
    capacity: int
    warm: int  # entries that survived the last restart
    asked: int  # look-ups
    hit_rate: float | None  # None before the first look-up
    where: str  # the path of its file, or "private memory"


class HandoverStatus(TypedDict):
    """One replica's view of a change of the number of storage groups."""

    version: int  # of the `Rebalancing` that the replica knows
    buckets_moved: int
    buckets: int  # all that change their group
    buckets_missing: int  # buckets that this replica has yet to copy
    is_sealed: bool  # the former owners have stopped serving the current batch of buckets
    is_emptied: bool  # this replica owns no bucket
    reason: str  # what it waits for, or ""
