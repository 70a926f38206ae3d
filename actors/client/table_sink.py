"""A table as a `ray.data.Datasink`: each write task connects, once per process, and writes its blocks.

A task may run the release before. It is sent local classes, whose code goes with them, so these must use nothing that
this release has added to other files.
"""

from __future__ import annotations

import asyncio
import inspect
import pickle
from collections.abc import Iterable, Iterator
from typing import Any

from ...cluster.api.client.bulk_writes import BulkWrite, OnRejected, checked_rejects
from ...cluster.api.client.repeated_rows import ADVICE, Repeats, checked_repeats
from ...cluster.api.client.sync_store import Table
from ...cluster.api.client.table import AsyncTable
from ...cluster.errors import ConfigError, InvalidRequest, Rejected, TooLarge

REJECTS_BYTES = 64 << 20  # of the rows that one task sets aside, which wait in memory until the job ends


def table_sink(table: Table | AsyncTable, repeats: Repeats | None = None, rejects: OnRejected | None = None) -> Any:
    """See `timetier.TableSink`. Raises InvalidRequest, and ConfigError if Ray Data is not installed."""
    if not isinstance(table, Table | AsyncTable):
        raise InvalidRequest(f"table is a {type(table).__name__}: pass store.table(name)")
    checked_repeats(repeats)
    sets_aside = checked_rejects(rejects) is not None
    try:
        from ray import cloudpickle
        from ray.data import Datasink
    except ImportError as error:
        raise ConfigError(f"TableSink needs Ray Data ({error}): pip install 'ray[data]'") from None
    cloudpickle.dumps(table)  # type: ignore[no-untyped-call]  # a table of a gateway refuses, better now than in a job

    class TableSink(Datasink[list[bytes]]):
        """It keeps no state, and a row has its key before it is written: so a task can be repeated."""

        rejects: OnRejected | None = None

        def __getstate__(self) -> dict[str, Any]:
            """The function stays in the driver: a task would append to its own copy of a list."""
            return {name: one for name, one in vars(self).items() if name != "rejects"}

        def get_name(self) -> str:
            return f"TimeTier {table.name}"

        def write(self, blocks: Iterable[Any], ctx: Any) -> list[bytes]:
            """Return the errors of the rows that were set aside, pickled."""
            found: list[bytes] = []
            room = REJECTS_BYTES

            def set_aside(error: Rejected) -> None:
                nonlocal room
                found.append(pickle.dumps(error))
                if (room := room - len(found[-1])) < 0:
                    problem = f"a task has more than {REJECTS_BYTES} bytes of bad rows ({error}): filter them out first"
                    raise TooLarge(problem, limit=REJECTS_BYTES)

            options: dict[str, Any] = {"repeats": repeats, "rejects": set_aside if sets_aside else None}
            if "repeats" not in inspect.signature(BulkWrite).parameters:  # 0.9, which keeps the last
                if repeats == "all" or sets_aside:
                    raise ConfigError("repeats='all' and rejects need release 0.10 on all nodes: finish the upgrade")
                options = {}
            blocks = self._with_ids(blocks) if repeats is None else blocks
            if isinstance(table, Table):
                BulkWrite(table.asynchronous, ordered=False, **options).blocking(blocks, table.store.run)
            else:  # unpickled, it serves any loop
                BulkWrite(table, ordered=False, **options).blocking(blocks, asyncio.run)
            return found

        def _with_ids(self, blocks: Iterable[Any]) -> Iterator[Any]:
            for block in blocks:
                if len(block) and "id" not in (block.columns if hasattr(type(block), "iloc") else block.column_names):
                    raise InvalidRequest(
                        "the rows have no column 'id', and a task can't see whether another has different values for "
                        f"the same owner and time: {ADVICE}"
                    )
                yield block

        def on_write_complete(self, write_result: Any) -> None:
            if self.rejects is not None:
                for found in write_result.write_returns:
                    for error in found:
                        self.rejects(pickle.loads(error))

    sink = TableSink()
    sink.rejects = rejects
    return sink
