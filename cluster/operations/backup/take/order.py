"""The settings of a backup, and what all its subtasks are told."""

from __future__ import annotations

from dataclasses import dataclass, field

from ....infra.scripting.subtasks import TaskContext
from ...sink.settings import SinkSettings
from ..archive.cold_files import RateLimiter, rate_limiter
from ..archive.format import YOUNG_S, KnownFolder
from ..archive.leases import JobLease
from ..archive.target import Target


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """Settings of a backup.

    `copy_cold`: copy cold files, else only name them. `bytes_per_s`: rate limit for reads from the cluster, 0 for none.
    `part_bytes`: approximate size of one part in memory. `calls`: time-outs and retries.
    `check_kept`: read the cold files of earlier backups before relying on them; else only their sizes are compared.
    `from_survivors`: take what is left of groups without a majority, and of cold files; see `survivors.py`.
    `folders`: for the manifest.
    """

    copy_cold: bool = True
    bytes_per_s: float = 0.0
    part_bytes: int = 32 << 20
    calls: SinkSettings = field(default_factory=lambda: SinkSettings(scan_bytes=4 << 20))
    check_kept: bool = True
    from_survivors: bool = False
    folders: tuple[KnownFolder, ...] = ()


@dataclass(frozen=True, slots=True)
class BackupOrder:
    """The backup that a subtask is of."""

    target: Target
    name: str
    settings: BackupSettings
    lease: JobLease
    began_us: int

    @property
    def ids_since_us(self) -> int:
        """The time before which a restore needs no request ids: see `RestoreSettings.young_s`."""
        return self.began_us - int(YOUNG_S * 1e6)

    def limiter(self, context: TaskContext) -> RateLimiter:
        """Return the limiter of a subtask's reads."""
        return rate_limiter(self.settings.bytes_per_s, context.view.now, context.rate_fraction)

    def check_lease(self, context: TaskContext) -> None:
        """Before each write: raise Unavailable if the backup has ended, or was overtaken. Blocks."""
        self.lease.check(is_task=context.is_task)
