"""`timetier demo`: move real events through all three tiers, kill actors meanwhile, and compare every item.

It starts a cluster of its own, loads the sample, reads every item back through the memory tier, sinks items more than
two years older than the newest event, and reads everything again across the tiers. Then it kills one storage and one
cold actor, and continues to read and write. Last, it compares the ages of the newest items of active timelines with
those of all data, and measures the disks. `_demonstrate` has these steps. With `--cold-url` the cold tier
is in an object store.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import os
import random
import secrets
import signal
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..cluster.base.node_names import in_tiers
from ..cluster.base.status.nodes import NodeStatus
from ..cluster.base.support import formatting
from ..cluster.base.support.durable_file import make_folder_durably
from ..cluster.base.support.system_entries import SYSTEM_ENTRIES
from ..cluster.errors import InvalidRequest, Unavailable
from ..cluster.model.placement.cold_placement import ObjectPrefix, checked_endpoint, checked_region
from ..cluster.operations.logs.lines import FOLDER as LOGS
from .commands.common import json_option, keep_stdout_clean, note, one_line, progress, show, table_of
from .commands.scale import checked_by, cold_prefix
from .commands.sink import follow_sink
from .commands.tiers import costs_json, costs_text, curves_text, disks_json, run_tiers

if TYPE_CHECKING:
    from ..cluster.api.client.sync_store import Store, Table


NAMESPACE = "timetier-demo"
TWO_YEARS_US = 2 * 365 * 86_400_000_000
OWNERS_PER_CALL = 20
ITEMS_PER_PAGE = 2_000
READERS = 4
SINGLE_READS = 1_000
COLD_READS = 300
WRITES_AFTER_KILL = 300
NEWEST_PAGES = 1_000  # timelines whose newest items are read
NEWEST = 20
YEAR_US = 365 * 86_400_000_000
RECOVERY_S = 600.0  # some seconds, but minutes on a busy machine
FREEING_S = 40.0  # storage nodes give space back some seconds after their last deletion
MICROSECONDS = 1e6

Progress = Callable[[int, int | None], None]
"""Takes the amount done and the total."""

Step = Callable[[str], contextlib.AbstractContextManager[Progress]]
"""Opens the progress display of one step."""

Expected = dict[bytes, dict[tuple[int, bytes], bytes]]
"""owner -> (timestamp, id) -> value, as read from the file."""


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="New or empty data folder, which is kept.  [default: a temporary one]",
)
@click.option("--seed", default=0, show_default=True, help="Random seed that selects items to read and actors to kill.")
@click.option(
    "--cold-url",
    metavar="URL",
    help="Keep the cold tier in an object store, under a new prefix below this one: s3://BUCKET/PREFIX, gs://... or "
    "az://... It is removed at the end, except with --data-dir.",
)
@click.option("--cold-endpoint", metavar="URL", callback=checked_by(checked_endpoint), help="The server of --cold-url.")
@click.option("--cold-region", metavar="NAME", callback=checked_by(checked_region), help="The region of --cold-url.")
@json_option
def demo(
    data_dir: Path | None, seed: int, cold_url: str | None, cold_endpoint: str, cold_region: str, as_json: bool
) -> int:
    """See the store at work, in a temporary cluster.

    Loads a quarter of a million real events, reads them, moves the old ones to the cold tier, kills two nodes, and
    compares every item with the file. It stops its cluster at the end, and says how long each step took. The exit
    status is 1 if any item is lost or different.
    """
    cold = cold_prefix(cold_url, cold_endpoint, cold_region)
    report = run_demo(data_dir, progress, seed=seed, cold=cold)
    fields = dataclasses.asdict(report)
    del fields["costs_text"]
    show(fields, report_text(report), as_json=as_json)
    if as_json and not report.passed:
        note(f"timetier: {_verdict(report)}")
    return 0 if report.passed else 1


@dataclasses.dataclass
class DemoReport:
    """Figures of one run. `lost`: items that were not found; `different`: items whose value differs from the file's.

    `_us`: in microseconds. `raw_bytes`: unencoded owners, timestamps, ids and values. `storage_bytes`: on the disks of
    all storage nodes; `cold_bytes`: one copy of the blocks. `data_up_to_age`, `reads_up_to_age`: for each of `ages`,
    the share of all items, and of the items in the newest pages of active timelines. `disks`, `costs`: at the end, as
    in the JSON of `timetier tiers`; `costs_text`: both in words. `cold_url`: the run's prefix in an object store, ""
    for disks. `step_seconds`: how long each step took, in their order.
    """

    events: int = 0
    events_loaded: int = 0
    events_rejected: int = 0
    timelines: int = 0
    lost: int = 0
    different: int = 0
    sunk: int = 0
    blocks: int = 0
    raw_bytes: int = 0
    storage_bytes: int = 0
    cold_bytes: int = 0
    compression: float = 0.0
    loads_per_s: int = 0
    reads_per_s: int = 0
    tiered_reads_per_s: int = 0
    read_p50_us: int = 0
    read_p99_us: int = 0
    cold_read_p50_us: int = 0
    killed: list[str] = dataclasses.field(default_factory=list)
    writes_after_kill: int = 0
    recovered_s: float = 0.0
    ages: list[str] = dataclasses.field(default_factory=list)
    data_up_to_age: list[float] = dataclasses.field(default_factory=list)
    reads_up_to_age: list[float] = dataclasses.field(default_factory=list)
    disks: dict[str, Any] = dataclasses.field(default_factory=dict)
    costs: dict[str, float | None] = dataclasses.field(default_factory=dict)
    costs_text: str = ""
    cold_url: str = ""
    seconds: float = 0.0
    step_seconds: dict[str, float] = dataclasses.field(default_factory=dict)
    seed: int = 0

    @property
    def passed(self) -> bool:
        """Whether no item is lost or different, and every row of the file is accounted for."""
        return not (self.lost or self.different) and self.events == self.events_loaded + self.events_rejected


def run_demo(data_dir: Path | None, step: Step, *, seed: int = 0, cold: ObjectPrefix | None = None) -> DemoReport:
    """Run the whole demonstration in `data_dir` (None: a temporary folder, removed at the end).

    `cold`: below which the cold tier gets a prefix of its own, which lasts as long as the folder; None for disks.
    Raises InvalidRequest when the folder is not empty, ConfigError when a right in the object store is missing,
    Unavailable when the cluster does not start.
    """
    began = time.perf_counter()
    if (
        data_dir is not None
        and data_dir.exists()
        and any(path.name != LOGS and not path.name.startswith(SYSTEM_ENTRIES) for path in data_dir.iterdir())
    ):
        raise InvalidRequest(f"{data_dir} is not empty: pass a new or empty folder, or none for a temporary one")
    report = DemoReport(seed=seed)
    place = contextlib.nullcontext() if cold is None else own_prefix(cold, keep=data_dir is not None)
    step = timed(step, report.step_seconds)
    expected_items: Expected = {}
    with place as prefix, _own_cluster(data_dir, prefix, step, lambda: _read_file(expected_items, report)) as store:
        report.cold_url = "" if prefix is None else prefix.url
        _demonstrate(store, step, expected_items, report, random.Random(seed))
    report.seconds = round(time.perf_counter() - began, 1)
    return report


def timed(step: Step, seconds: dict[str, float], clock: Callable[[], float] = time.perf_counter) -> Step:
    """Return steps that record in `seconds` the time since the step before them ended, so that no time is left out."""
    ended_at = clock()

    @contextlib.contextmanager
    def timed_step(name: str) -> Iterator[Progress]:
        nonlocal ended_at
        with step(name) as advance:
            yield advance
        began, ended_at = ended_at, clock()
        seconds[name] = round(ended_at - began, 1)

    return timed_step


@contextlib.contextmanager
def own_prefix(below: ObjectPrefix, *, keep: bool) -> Iterator[ObjectPrefix]:
    """Yield a new prefix that has passed the probe. Unless `keep`, empty it at the end, even after an error."""
    import asyncio

    from ..cluster.infra.object_stores.cloud import open_store
    from ..cluster.infra.object_stores.probe import probe

    prefix = ObjectPrefix(f"{below.url}/demo-{secrets.token_hex(6)}", below.endpoint, below.region)
    store = open_store(prefix.url, prefix.endpoint, prefix.region)

    async def remove_all() -> None:
        after = ""
        while found := await store.list("", after):
            for one in found:
                await store.remove(one.name)
            after = found[-1].name

    asyncio.run(probe(store, prefix.url))  # before Ray, whose start takes long
    note(f"the cold tier is in {prefix.url}, which is {'kept' if keep else 'removed at the end'}")
    try:
        yield prefix
    finally:
        try:
            if not keep:
                asyncio.run(remove_all())
        except Unavailable as error:  # must not hide the demo's result, or its error
            note(f"remove {prefix.url} yourself: {one_line(error.message)}")


@contextlib.contextmanager
def _own_cluster(
    data_dir: Path | None, prefix: ObjectPrefix | None, step: Step, meanwhile: Callable[[], None]
) -> Iterator[Store]:
    """Run a local Ray and a cluster in it; stop both at the end, even after an error.

    `meanwhile`: is called once before the store is yielded, while Ray starts if it has to.
    """
    from .. import connect
    from ..actors.temporary import running_cluster
    from ..cluster.model.config.model import load_config

    config = load_config(None)
    config = config.model_copy(update={"cold": config.cold.with_prefix(prefix)})
    if data_dir is not None:
        make_folder_durably(data_dir)
    keep_stdout_clean()

    @functools.cache
    def prepare() -> None:
        from ..actors.control import launch  # noqa: F401  (with Ray itself, these imports take seconds)
        from ..actors.nodes import cache, cold, storage  # noqa: F401

        meanwhile()

    with contextlib.ExitStack() as own_step:  # for steps that begin or end inside of `running_cluster`
        advance: list[Progress] = []

        @contextlib.contextmanager
        def starting_ray() -> Iterator[None]:
            with step("starting Ray, reading the file") as finish:
                yield
                finish(1, 1)

        def starting_nodes(done: int, total: int, _: str) -> None:
            if not advance:
                advance.append(own_step.enter_context(step("starting nodes")))
            advance[0](done, total)

        with running_cluster(
            config,
            namespace=NAMESPACE,
            data_dir=data_dir,
            progress=starting_nodes,
            starting_ray=starting_ray(),
            is_bare=True,
            meanwhile=prepare,
        ):
            own_step.close()
            prepare()
            with connect(namespace=NAMESPACE) as store:
                yield store
            stopped = own_step.enter_context(step("stopping"))
        stopped(1, 1)


def _demonstrate(store: Store, step: Step, expected_items: Expected, report: DemoReport, rng: random.Random) -> None:
    from .loading.load import load_file
    from .sample import SAMPLE, SAMPLE_COLUMNS, SAMPLE_TABLE

    table = store.table(SAMPLE_TABLE)
    with step("loading") as advance:
        loaded = load_file(table, SAMPLE, SAMPLE_COLUMNS, progress=advance, is_empty=True)
    report.events = loaded.rows
    report.events_loaded = loaded.loaded + loaded.unchanged
    report.events_rejected = loaded.rejected + loaded.duplicates + loaded.overwritten
    report.timelines = loaded.timelines
    report.loads_per_s = round(loaded.loaded / loaded.seconds)
    with step("reading through the memory tier") as advance:
        report.reads_per_s = _compare_all(table, expected_items, report, advance)
    newest = max(timestamp for items in expected_items.values() for timestamp, _ in items)
    cut_off = newest - TWO_YEARS_US
    with step("sinking to the cold tier") as advance:
        _sink(cut_off, report, advance)
    with step("reading across the tiers") as advance:
        report.tiered_reads_per_s = _compare_all(table, expected_items, report, advance)
    with step("reading single items") as advance:
        _measure_reads(table, expected_items, cut_off, report, rng)
        advance(1, 1)
    with step("reading and writing with actors killed") as advance:
        _kill_and_continue(table, expected_items, report, rng, advance)
    with step("reading the newest items") as advance:
        _read_newest(table, expected_items, report, rng, advance)
    with step("measuring the tiers") as advance:
        _measure_disks(report, advance)


def _read_file(expected_items: Expected, report: DemoReport) -> None:
    """Read the file's content into `expected_items`, to compare with."""
    from .loading.rejects import Rejects
    from .loading.rows import read_rows
    from .loading.sources import open_source
    from .sample import SAMPLE, SAMPLE_COLUMNS

    with Rejects(None) as rejects:
        source = open_source(SAMPLE, rejects, None)
        for batch in read_rows(source, SAMPLE_COLUMNS, int(MICROSECONDS), rejects):
            for owner, timestamp, item_id, value in zip(
                batch.owners, batch.timestamps, batch.ids, batch.values, strict=True
            ):
                expected_items.setdefault(owner, {})[timestamp, item_id] = value
                report.raw_bytes += len(owner) + 8 + len(item_id) + len(value)


# ---------------------------------------------------------------- reading everything


def _compare_all(table: Table, expected_items: Expected, report: DemoReport, advance: Progress) -> int:
    """Read every timeline page by page and compare it with the file; return items read per second."""
    began = time.perf_counter()
    owners = list(expected_items)
    chunks = [owners[at : at + OWNERS_PER_CALL] for at in range(0, len(owners), OWNERS_PER_CALL)]
    total = sum(map(len, expected_items.values()))
    done = 0
    with ThreadPoolExecutor(READERS) as pool:
        for found in pool.map(lambda chunk: _read_timelines(table, chunk), chunks):
            for owner, items in found.items():
                expected = expected_items[owner]
                report.lost += sum(key not in items for key in expected)
                report.different += sum(expected.get(key) != value for key, value in items.items())
                done += len(items)
            advance(done, total)
    return round(done / (time.perf_counter() - began))


def _read_timelines(table: Table, owners: list[bytes]) -> Expected:
    found: Expected = {}
    for owner, page in zip(owners, table.timelines(owners, limit=ITEMS_PER_PAGE), strict=True):
        items = found.setdefault(owner, {})
        while True:
            for item in page.items:
                items[item.timestamp, item.id] = item.value
            if page.next is None:
                break
            page = table.timeline(owner, limit=ITEMS_PER_PAGE, before=page.next)
    return found


# ---------------------------------------------------------------- the sink


def _sink(cut_off: int, report: DemoReport, advance: Progress) -> None:
    import asyncio

    from ..actors.router.sink_jobs import SinkOptions
    from ..cluster.base.status.job_states import SUCCEEDED
    from .sample import SAMPLE_TABLE

    options = SinkOptions(before=cut_off, by_event_time=True, table=SAMPLE_TABLE)
    found = asyncio.run(follow_sink(NAMESPACE, options, advance))
    if found["state"] != SUCCEEDED:
        raise Unavailable(f"the sink failed: {found['reason']}")
    report.sunk, report.blocks = found["rows"], found["blocks"]
    report.cold_bytes = found["cold_bytes"]
    report.compression = round(found["raw_bytes"] / max(found["cold_bytes"], 1), 2)


# ---------------------------------------------------------------- single reads


def _measure_reads(
    table: Table, expected_items: Expected, cut_off: int, report: DemoReport, rng: random.Random
) -> None:
    addresses = [(owner, *key) for owner, items in expected_items.items() for key in items]
    hot = [address for address in addresses if address[1] >= cut_off]
    cold = [address for address in addresses if address[1] < cut_off]
    times = sorted(_timed_reads(table, expected_items, rng.choices(hot, k=SINGLE_READS), report))
    report.read_p50_us, report.read_p99_us = _us(statistics.median(times)), _us(times[int(len(times) * 0.99)])
    report.cold_read_p50_us = _us(
        statistics.median(_timed_reads(table, expected_items, rng.choices(cold, k=COLD_READS), report))
    )


def _timed_reads(
    table: Table, expected_items: Expected, addresses: list[tuple[bytes, int, bytes]], report: DemoReport
) -> list[float]:
    """Read items one by one and compare them with the file; return the seconds that each read took."""
    times = []
    for owner, timestamp, item_id in addresses:
        began = time.perf_counter()
        item = table.get(owner, timestamp, id=item_id)
        times.append(time.perf_counter() - began)
        report.lost += item is None
        report.different += item is not None and item.value != expected_items[owner][timestamp, item_id]
    return times


def _us(seconds: float) -> int:
    return round(seconds * MICROSECONDS)


# ---------------------------------------------------------------- killed actors


def _kill_and_continue(
    table: Table, expected_items: Expected, report: DemoReport, rng: random.Random, advance: Progress
) -> None:
    """Kill a storage and a cold actor with SIGKILL, and meanwhile write, and read old and new items."""
    pids = {node["node"]: node["pid"] for node in _nodes()}
    report.killed = [rng.choice(in_tiers(pids, tier)) for tier in ("storage", "cold")]
    note(f"killing {' and '.join(report.killed)}: Ray restarts them")
    for name in report.killed:
        os.kill(pids[name], signal.SIGKILL)
    killed_at = time.perf_counter()
    addresses = [(owner, *key) for owner, items in expected_items.items() for key in items]
    written: dict[int, int] = {}
    for number in range(WRITES_AFTER_KILL):
        written[number] = table.put(b"the demonstration", number, b"written with %d actors killed" % len(report.killed))
        _timed_reads(table, expected_items, [rng.choice(addresses)], report)
        advance(number + 1, WRITES_AFTER_KILL)
    report.writes_after_kill = len(written)
    report.recovered_s = round(_wait_until_all_serve(killed_at), 1)
    found = table.get_many([(b"the demonstration", number) for number in written])
    report.lost += sum(item is None for item in found)
    report.different += sum(item is not None and item.version != written[number] for number, item in enumerate(found))
    table.delete_timeline(b"the demonstration")


def _wait_until_all_serve(since: float) -> float:
    """Wait until every node serves again, and return the seconds since `since`. Raises Unavailable on time-out."""
    from ..cluster.base.status.actors import SERVING_STATES

    while time.perf_counter() - since < RECOVERY_S:
        states = {node["node"]: node["state"] for node in _nodes()}
        if SERVING_STATES.issuperset(states.values()):
            return time.perf_counter() - since
        time.sleep(0.1)
    raise Unavailable(f"some nodes do not serve again after {RECOVERY_S:.0f} s: {states}")


def _nodes() -> list[NodeStatus]:
    from ..actors.monitoring.status import cluster_status

    return list(cluster_status(NAMESPACE)["nodes"])


# ---------------------------------------------------------------- the two curves


def _read_newest(
    table: Table, expected_items: Expected, report: DemoReport, rng: random.Random, advance: Progress
) -> None:
    """Read the newest page of timelines that were active in the last year, and compare its ages with all items'."""
    from ..cluster.model.timelines.ages import BIN_NAMES, edges_of

    now_us = time.time_ns() // 1_000
    edges = edges_of(now_us, int(MICROSECONDS))
    newest = {owner: max(timestamp for timestamp, _ in items) for owner, items in expected_items.items()}
    active = [owner for owner, at in newest.items() if at > now_us - YEAR_US] or list(expected_items)
    chosen = rng.choices(active, k=NEWEST_PAGES)
    read: list[int] = []
    for at in range(0, NEWEST_PAGES, OWNERS_PER_CALL):
        pages = table.timelines(chosen[at : at + OWNERS_PER_CALL], limit=NEWEST)
        read += [item.timestamp for page in pages for item in page.items]
        advance(at + OWNERS_PER_CALL, NEWEST_PAGES)
    report.ages = list(BIN_NAMES)
    report.data_up_to_age = _up_to_age(
        [timestamp for items in expected_items.values() for timestamp, _ in items], edges
    )
    report.reads_up_to_age = _up_to_age(read, edges)


def _up_to_age(timestamps: list[int], edges: list[int]) -> list[float]:
    """Return the share of timestamps up to each age, the youngest first."""
    from ..cluster.model.timelines.ages import BINS, bin_of, youngest_first

    counts = Counter(bin_of(timestamp, edges) for timestamp in timestamps)
    sums = itertools.accumulate(youngest_first([counts[number] for number in range(BINS)]))
    return [round(total / len(timestamps), 4) for total in sums]


def _measure_disks(report: DemoReport, advance: Progress) -> None:
    import asyncio

    found, prices, shape = asyncio.run(run_tiers(NAMESPACE, exact=True, progress=advance, freeing_s=FREEING_S))
    report.storage_bytes, report.disks = found.storage.total, disks_json(found)
    report.costs, report.costs_text = costs_json(found, prices, shape), costs_text(found, prices, shape)


# ---------------------------------------------------------------- output


def report_text(report: DemoReport) -> str:
    """Format the figures of a run, its times, the two curves and the costs; the last line says whether it passed."""
    size = formatting.size
    where = f"in {report.cold_url}" if report.cold_url else "a copy"
    rows = [
        ["events in the file", f"{report.events:,} of {report.timelines:,} owners, {size(report.raw_bytes)}"],
        ["loaded", f"{report.events_loaded:,} at {report.loads_per_s:,} items/s; {report.events_rejected:,} rejected"],
        ["read through the memory tier", f"{report.reads_per_s:,} items/s"],
        ["moved to the cold tier", f"{report.sunk:,} items in {report.blocks:,} blocks"],
        ["size of these blocks", f"{size(report.cold_bytes)} {where}, compressed {report.compression:.1f} times"],
        ["read across the tiers", f"{report.tiered_reads_per_s:,} items/s"],
        ["one read of a recent item", f"median {_ms(report.read_p50_us)}, 99th percentile {_ms(report.read_p99_us)}"],
        ["one read of a cold item", f"median {_ms(report.cold_read_p50_us)}"],
        ["killed", f"{' and '.join(report.killed)}; all nodes served again after {report.recovered_s:.1f} s"],
        ["writes right after the kill", f"{report.writes_after_kill:,}"],
        ["storage tier at the end", f"{size(report.storage_bytes)} on disk, all copies"],
        ["whole run", f"{report.seconds:.1f} s, with --seed {report.seed}"],
    ]
    curves = curves_text(report.data_up_to_age, report.reads_up_to_age, "share of the newest pages")
    times = table_of(["time for", "seconds"], [[name, f"{took:7.1f}"] for name, took in report.step_seconds.items()])
    return "\n\n".join([table_of(["step", "result"], rows), times, curves, report.costs_text, _verdict(report)])


def _ms(microseconds: int) -> str:
    return f"{microseconds / 1_000:,.2f} ms"


def _verdict(report: DemoReport) -> str:
    if report.passed:
        return f"The demo passed: all {report.events_loaded:,} items were read back unchanged."
    unaccounted = report.events - report.events_loaded - report.events_rejected
    return (
        f"The demo FAILED: items lost: {report.lost:,}, different: {report.different:,}, "
        f"neither loaded nor rejected: {unaccounted:,}."
    )
