"""Makes the messages of jobs smaller, for which there is no option. `group_jobs.py` says why."""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial

from timetier.cluster.access.datasets import whole_table
from timetier.cluster.operations.backup.restore import restore
from timetier.cluster.operations.backup.restore.restore_calls import RestoreSettings
from timetier.cluster.operations.backup.take.order import BackupSettings
from timetier.jobs import backup


@cache  # once in a process
def divide_messages(divisor: int) -> None:
    """Divide the sizes of the messages of backups, restores and exports in this process."""
    if divisor == 1:
        return
    usual, calls = RestoreSettings(), BackupSettings().calls
    vars(restore)["RestoreSettings"] = partial(
        type(usual), message_bytes=usual.message_bytes // divisor, waiting_bytes=usual.waiting_bytes // divisor
    )
    calls = replace(calls, scan_bytes=calls.scan_bytes // divisor)
    vars(backup)["BackupSettings"] = partial(BackupSettings, calls=calls)
    whole_table.STEP_BYTES //= divisor
