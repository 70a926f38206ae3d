"""The parts of a cold node's status: disks or object store, scrubbing, and repairs."""

from typing import NotRequired, Required, TypedDict


class RebuildStatus(TypedDict, total=False):
    """The progress of filling a replaced disk. It has only `phase` until the work begins."""

    phase: Required[str]
    peer: str  # the node that the last bytes came from
    files: int  # 0 until the peers have listed their files
    files_done: int
    bytes: int
    bytes_done: int
    given_up: int  # files that are damaged on every peer
    mb_per_s: float  # MiB/s
    reason: str  # what it waits for, or ""


class DiskStatus(TypedDict):
    """One disk of a cold node."""

    disk: int  # its number on the node
    folder: str
    state: str  # "serving", "failed", "absent" or "replacing"
    reason: str
    files: int
    bytes: int
    free_bytes: int
    rebuild: NotRequired[RebuildStatus]  # in the state "replacing"


class StoreTraffic(TypedDict):
    """The health of an object store, and one node's requests to it since the node started."""

    state: str  # "ok", or the kind of trouble, such as "denied" or "throttled"
    reason: str
    requests: dict[str, int]  # by kind, such as "get"
    read_bytes: int
    written_bytes: int
    failures: int


class ObjectStoreStatus(StoreTraffic):
    """The object store of a cold node."""

    url: str
    troubled: dict[str, str]  # "fails" or "slow", for each kind of request that is in trouble
    counted_s: float  # the period that the counts cover


class RoundFigures(TypedDict):
    """What a round of scrubbing, one pass over all files, has checked and found."""

    began_at: float
    files: int
    bytes: int
    found: int  # damaged places and missing files
    repaired: int
    errors: int  # files that could not be read


class RunningRound(RoundFigures):
    """A round of scrubbing in progress."""

    files_total: int
    bytes_total: int
    mb_per_s: float


class FinishedRound(RoundFigures):
    """A round of scrubbing that has ended."""

    ended_at: float
    seconds: float


class ScrubStatus(TypedDict):
    """The scrubber of a cold node."""

    state: str  # "running", "paused", "waiting" or "off"
    mb_per_s_limit: float
    next_at: float | None  # None if rounds start only on request
    last: FinishedRound | None
    round: NotRequired[RunningRound]


class FailingRepair(TypedDict):
    """Damage that the node has not been able to repair."""

    file: str
    offset: int  # of the damaged block; negative for the whole file
    attempts: int
    next_s: float  # the time until the next attempt
    reason: str


class RepairStatus(TypedDict):
    """The repair queue of a cold node."""

    queued: int
    failing: int  # how many of the queued repairs keep failing
    oldest_s: float  # the age of the oldest entry
    last_reasons: list[FailingRepair]  # only the first few


class FileChecks(TypedDict, total=False):
    """What a cold node knows about the integrity of its files."""

    scrub: ScrubStatus
    repairs: RepairStatus
