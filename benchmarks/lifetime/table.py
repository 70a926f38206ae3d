"""What the disks hold before and after all items of a table have sunk, and what `timetier tiers` says of it."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rocksdict import AccessType, Options, Rdict
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.config.model import Config
from timetier.cluster.nodes.storage.data_folder import ENGINE_FOLDER
from timetier.cluster.operations.admin.tiers import survey
from timetier.cluster.operations.sink.settings import settings_of
from timetier.jobs.commands.tiers import survey_text

from ..harness.command import progress
from ..harness.nodes import NodeProcesses, open_store
from ..harness.posts import disk_bytes, post
from ..harness.sink_runs import run_sink, until_evicted, until_it_answers
from .feed_users import now_us

TABLE = "feed"
VALUE_BYTES = 114
_STORAGE, _COLD = "storage-0-0", "cold-0-0"
_ITEMS_A_CALL = 2_000
_ATTEMPTS = 5
_SHRINKS = 0.98  # a folder has shrunk when it is below this share of its smallest size so far


@dataclass(frozen=True)
class Size:
    """`log_keep_s`: `storage.log_keep_for`. `quiet_s`: how long a folder must not shrink after that time."""

    items: int = 1_000_000
    owners: int = 20_000
    log_keep_s: float = 30.0
    quiet_s: float = 120.0


async def measure(folder: Path, size: Size) -> dict[str, Any]:
    """Return the figures before the sink, and after the space has come back."""
    config = Config.model_validate(
        {"data_dir": folder, "storage": {"log_keep_for": size.log_keep_s}, "tables": {TABLE: {}}}
    )
    with NodeProcesses(folder, config):
        async with open_store(folder, config) as store:
            await until_it_answers(store, TABLE)
            progress(f"writing {size.items:,} items")
            await _write(store, size)
            before = await _figures(store, folder, config)
            progress("sinking")
            report = await run_sink(store, TABLE, before=now_us(), settings=settings_of(config.sink), run="all")
            if report.rows != size.items:
                raise RuntimeError(f"{report.rows} of {size.items} items have sunk")
            progress("waiting for the space to come back")
            began = time.monotonic()
            await until_evicted(store)
            shrunk_at = await _until_shrunk(folder / _STORAGE, size)
            after = await _figures(store, folder, config)
    return {"size": asdict(size), "before": before, "after": after, "shrunk_after_s": round(shrunk_at - began)}


async def _write(store: AsyncStore, size: Size) -> None:
    """Write items in calls that have no owner twice, so that each item is a log entry."""
    table, step = store.table(TABLE), min(_ITEMS_A_CALL, size.owners)
    for first in range(0, size.items, step):
        at = now_us()
        numbers = range(first, min(first + step, size.items))
        await table.put_many([(f"user-{n % size.owners:08d}", at, post(n, VALUE_BYTES)) for n in numbers])


async def _until_shrunk(folder: Path, size: Size) -> float:
    """Wait until a folder stops shrinking, and return when it last shrank."""
    least, shrunk_at = disk_bytes(folder), time.monotonic()
    logs_go_at = shrunk_at + size.log_keep_s
    while time.monotonic() < max(shrunk_at, logs_go_at) + size.quiet_s:
        await asyncio.sleep(1)
        if (present := disk_bytes(folder)) < _SHRINKS * least:
            least, shrunk_at = present, time.monotonic()
    return shrunk_at


async def _figures(store: AsyncStore, folder: Path, config: Config) -> dict[str, Any]:
    found = await drive(survey(store.view, now_us=now_us()), store.transport)
    return {
        "storage_bytes": disk_bytes(folder / _STORAGE),
        "cold_bytes": disk_bytes(folder / _COLD),
        "tiers_storage_bytes": found.storage.total // config.storage.replicas,
        "tiers_cold_bytes": found.cold.total // config.cold.replicas,
        "tiers": survey_text(found, config.prices, store.view.routing.topology),
        "log_records": await asyncio.to_thread(_log_records, folder / _STORAGE / ENGINE_FOLDER),
    }


def _log_records(folder: Path, attempts: int = _ATTEMPTS) -> int:
    """Count the log records in the database of a running node."""
    try:
        database = Rdict(str(folder), Options(raw_mode=True), access_type=AccessType.read_only())
    except Exception:  # RocksDB has no class for its errors; a compaction may just have removed a file
        if not attempts:
            raise
        return _log_records(folder, attempts - 1)
    count = 0
    for name in database.keys(from_key=b"L"):
        if not isinstance(name, bytes) or not name.startswith(b"L"):
            break
        count += 1
    return count


def text(report: dict[str, Any]) -> str:
    """Return the report for people."""
    size, before, after = report["size"], report["before"], report["after"]
    lines = [
        f"{size['items']:,} items of {VALUE_BYTES} bytes, {size['owners']:,} owners, one item an entry, all sunk",
        "",
        "| one copy | before | after |",
        "|---|---|---|",
    ]
    for name, title in (
        ("storage_bytes", "storage node's folder"),
        ("cold_bytes", "cold node's folder"),
        ("tiers_storage_bytes", "storage tier by `timetier tiers`"),
        ("tiers_cold_bytes", "cold tier by `timetier tiers`"),
    ):
        lines.append(f"| {title} | {before[name] / 1e6:.1f} MB | {after[name] / 1e6:.1f} MB |")
    lines += [
        f"| log records | {before['log_records']:,} | {after['log_records']:,} |",
        "",
        f"the folder shrank until {report['shrunk_after_s']} s after the sink; log_keep_for {size['log_keep_s']:g} s",
        "",
        "`timetier tiers` afterwards:",
        after["tiers"],
    ]
    return "\n".join(lines)
