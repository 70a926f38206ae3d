"""Checks a backup in one blocking call, also from within an event loop in virtual time, which allows no threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from contextvars import Context
from typing import Any

from timetier.cluster.infra.scripting.subtasks import Runner
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.upkeep.check import CheckReport, check_in_subtasks


class _WithoutThreads(asyncio.SelectorEventLoop):
    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future


def check_backup(target: Target, manifest: Manifest, **options: Any) -> CheckReport:
    """Return the result of `check_in_subtasks`."""
    outer = asyncio._get_running_loop()
    task = outer and asyncio.current_task(outer)
    if outer and task:
        asyncio._leave_task(outer, task)
    asyncio._set_running_loop(None)
    try:
        with closing(_WithoutThreads()) as loop:
            return Context().run(loop.run_until_complete, check_in_subtasks(Runner(), target, manifest, **options))
    finally:
        asyncio._set_running_loop(outer)
        if outer and task:
            asyncio._enter_task(outer, task)
