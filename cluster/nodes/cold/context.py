"""What the parts of a cold node with disks share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ...base.support.counters import Counters
from ...base.support.task_runner import TaskRunner
from ...infra.scripting.rate_limits import TokenBucket
from ...infra.transports.base import Transport
from .disk_lanes import DiskLanes
from .file_store import FileStore
from .file_system import FileSystem


@dataclass(frozen=True)
class ColdContext:
    name: str
    store: FileStore
    files: FileSystem  # for the records in the folder of `store`
    reads: DiskLanes
    writes: DiskLanes
    upkeep: DiskLanes  # of repairs and scrubbing
    transport: Transport
    peers: Callable[[], list[str]]  # returns the current names of the other replicas
    copying: TokenBucket  # limits rebuilds and repairs together
    counters: Counters
    tasks: TaskRunner
    clock: Callable[[], float]  # monotonic seconds
    wall_s: Callable[[], float]  # seconds since 1970
