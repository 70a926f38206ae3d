"""Measures how much data of which age is in which tier, and how old the data is that is read.

*Pure* (a script, see `effects.py`).

The storage tier is asked for the ages of rows and of cold links in a sample of buckets (`tiers.py`), until the
estimated error is small enough or `MAX_ROWS` were scanned, or in all buckets. Cache nodes are asked for the ages of
what their pages hold; cache and storage nodes for the ages of what was read; storage and cold nodes for what they take
on disk (`disk_use.py`). The nodes pace these scans.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

import xxhash

from ...base.node_names import in_tiers
from ...errors import InvalidRequest, Unavailable
from ...infra.scripting.bucket_ownership import despite_moves
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts, ask_any, replicas_of
from ...infra.scripting.stored_tables import stored_tables
from ...infra.scripting.view import View
from ...model.keys import MIN_TIMESTAMP, is_parts_table, main_table, parts_table
from ...model.messages import (
    Ages,
    AskAges,
    AskCachedAges,
    AskReads,
    BucketSizes,
    CachedAges,
    ReadAges,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from ...model.timelines.ages import BINS, add_to, buckets_at_once, edges_of, youngest_first
from ...model.timelines.heads import MANIFEST_TIMESTAMP
from .disk_use import DiskUse, ask_space, cold_use, disk_use, storage_groups
from .object_requests import Requests, ask_requests

#
_SEED = 0x7A6E
_NORMAL_95 = 1.96  # standard errors within which 95 % of a normal distribution lies

FIRST_SAMPLE = 64
MAX_SAMPLE = 8_192  # buckets, unless all are requested
MAX_ROWS = 1_000_000  # of a table, after which a sample only completes its bucket, or its first two
DEFAULT_ERROR = 0.05
_INDEX_BYTES = 90  # of a block, in the footer of its file
_FREEING_POLL_S = 0.25
_TIMEOUTS = Timeouts(20.0, quiet_s=1.0, attempts=2, pause_s=0.5)
_FEW_PAGES = 500  # up to this number, all pages are examined

_COLUMNS = ("storage_items", "storage_bytes", "cold_items", "cold_raw_bytes", "cold_bytes")


@dataclass(slots=True)
class TableTiers:
    """Figures of one table, each by age: lists in the order of `ages.BIN_NAMES`, youngest first.

    `storage_items`: visible items in the storage tier, `storage_bytes`: of all their rows, one copy. `cold_items`: rows
    of the blocks that links name (they may have been replaced or deleted since), `cold_raw_bytes` and `cold_bytes`:
    before and after encoding, one copy. `memory_items`, `memory_bytes`: in the pages of all cache nodes. `reads_hour`,
    `reads_day`: items read.
    `buckets_asked` of `buckets`: storage and cold figures are scaled by `factor`. The totals of `storage_bytes` and
    `cold_raw_bytes` are correct within `storage_error` and `cold_error` (relative) in 95 of 100 cases. These are
    infinite if nothing was found in the buckets asked and there are other buckets.

    `sunk_items`: among `cold_items`, and still to be evicted from the storage tier. `unsunk_since_us`: since when the
    oldest of `storage_items` in the buckets asked has been there, by the later of its timestamp and its time of
    writing, which is the age that the sink goes by. `disk_items`, `disk_log`, `disk_timelines`: live data in the
    storage tier, `disk_cold`: in the cold tier; bytes on disk of one copy, see `DiskUse`. `old_items`, `old_bytes`:
    of the storage tier, with timestamps older than `cold_after`.
    """

    table: str
    per_second: int
    buckets: int
    buckets_asked: int = 0
    factor: float = 1.0
    storage_error: float = 0.0
    cold_error: float = 0.0
    storage_items: list[int] = field(default_factory=lambda: [0] * BINS)
    storage_bytes: list[int] = field(default_factory=lambda: [0] * BINS)
    cold_items: list[int] = field(default_factory=lambda: [0] * BINS)
    cold_raw_bytes: list[int] = field(default_factory=lambda: [0] * BINS)
    cold_bytes: list[int] = field(default_factory=lambda: [0] * BINS)
    memory_items: list[int] = field(default_factory=lambda: [0] * BINS)
    memory_bytes: list[int] = field(default_factory=lambda: [0] * BINS)
    reads_hour: list[int] = field(default_factory=lambda: [0] * BINS)
    reads_day: list[int] = field(default_factory=lambda: [0] * BINS)
    sunk_items: int = 0
    unsunk_since_us: int | None = None
    disk_items: int = 0
    disk_log: int = 0
    disk_timelines: int = 0
    disk_cold: int = 0
    old_items: int = 0
    old_bytes: int = 0

    def data_curve(self) -> list[float]:
        """Return the share of the data (bytes before encoding, both tiers) up to each age."""
        return cumulative([hot + cold for hot, cold in zip(self.storage_bytes, self.cold_raw_bytes, strict=True)])

    def read_curve(self) -> list[float]:
        """Return the share of the last day's reads up to each age."""
        return cumulative(self.reads_day)


@dataclass(slots=True)
class Survey:
    """Result of `survey`. `silent`: nodes that did not respond, and why: their reads and pages are missing.

    Items were counted from `asked_at_us` on, disks were measured at `disks_at_us`. All nodes have counted reads since
    `reads_since_us` at least. `only`: the table that was asked for. `cold`: on disks. `objects`: in object stores,
    which have `objects_share` of the linked blocks. `requests`: to these; None if the cold tier is all on disks.
    """

    asked_at_us: int
    exact: bool
    tables: list[TableTiers] = field(default_factory=list)
    silent: dict[str, str] = field(default_factory=dict)
    seconds: float = 0.0
    only: str | None = None
    storage: DiskUse = field(default_factory=DiskUse)
    cold: DiskUse = field(default_factory=DiskUse)
    disks_at_us: int = 0
    reads_since_us: int = 0
    objects: DiskUse = field(default_factory=DiskUse)
    objects_share: float = 0.0
    requests: Requests | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the size of every group is known."""
        return self.storage.is_complete and self.cold.is_complete and self.objects.is_complete


def cumulative(figures: Sequence[int]) -> list[float]:
    """Return the share of the total up to each place; zeros if there is nothing."""
    total = sum(figures)
    return [reached / total if total else 0.0 for reached in accumulate(figures)]


def survey(
    view: View,
    *,
    now_us: int,
    table: str | None = None,
    exact: bool = False,
    error: float = DEFAULT_ERROR,
    progress: Callable[[int, int | None], None] = lambda done, total: None,
    freeing_s: float = 0.0,
) -> Script[Survey]:
    """Measure all tiers. `now_us`: microseconds since 1970. `table`: only this one. `exact`: ask for all buckets.

    `error`: the relative error down to which the sample grows. `progress`: called with the buckets asked and wanted.
    `freeing_s`: how long to wait for storage nodes while a quarter or more of their disks' use is to be freed.
    Raises InvalidRequest for an unknown table, Unavailable if a storage group does not respond.
    """
    if table is not None and is_parts_table(table):
        raise InvalidRequest(f"there is no table {table!r}")
    if not 0 < error <= 1:
        raise InvalidRequest(f"error={error!r}: pass a number above 0 and up to 1, such as 0.05")
    return (yield from _Surveyor(view, now_us, exact, error, progress).run(table, freeing_s))


class _Surveyor:
    def __init__(
        self, view: View, now_us: int, exact: bool, error: float, progress: Callable[[int, int | None], None]
    ) -> None:
        self.view = view
        self.topology = view.routing.topology
        self.cache_nodes = in_tiers(self.topology.node_names(), "cache")
        self.target = error
        self.found = Survey(now_us, exact)
        self.progress = progress
        self.order = sample_order(self.topology.buckets)
        self.began_s = view.now()
        self.turn = 0  # spreads requests evenly over the replicas

    def run(self, only: str | None, freeing_s: float) -> Script[Survey]:
        self.found.only = only
        stored = yield from self._names()
        for name in sorted(set(map(main_table, stored))) if only is None else [only]:
            policy = self.view.routing.policy(name)
            tiers = TableTiers(name, policy.per_second, self.topology.buckets)
            edges = edges_of(self.found.asked_at_us, policy.per_second)
            now = self.found.asked_at_us * policy.per_second // 1_000_000
            old_before = max(MIN_TIMESTAMP, now - policy.cold_after)
            yield from self._sample(tiers, edges, old_before)
            yield from self._memory(tiers, edges)
            if parts_table(name) in stored:
                parts = TableTiers(parts_table(name), policy.per_second, self.topology.buckets)
                yield from self._sample(parts, edges, old_before, first=MANIFEST_TIMESTAMP + 1)
                _add_parts(tiers, parts)
            self.found.tables.append(tiers)
        yield from self._reads()
        yield from self._disks(freeing_s)
        self.found.seconds = self.view.now() - self.began_s
        return self.found

    def _now_us(self) -> int:
        return self.found.asked_at_us + round((self.view.now() - self.began_s) * 1e6)

    def _disks(self, freeing_s: float) -> Script[None]:
        found, topology = self.found, self.view.routing.topology
        deadline = self.view.now() + freeing_s
        while True:
            found.disks_at_us = self._now_us()
            silent: dict[str, str] = {}
            spaces = yield from ask_space(self.view, silent)
            found.storage = disk_use(
                storage_groups(topology),
                spaces,
                items=sum(tiers.disk_items for tiers in found.tables),
                log=sum(tiers.disk_log for tiers in found.tables),
                timelines=sum(tiers.disk_timelines for tiers in found.tables),
                of_all_tables=found.only is None,
            )
            if 4 * found.storage.to_free < max(1, found.storage.total) or self.view.now() >= deadline:
                break
            yield Sleep(_FREEING_POLL_S)
        found.silent |= silent
        items = sum(tiers.disk_cold for tiers in found.tables)
        found.cold, found.objects, found.objects_share = cold_use(
            topology, spaces, items=items, of_all_tables=found.only is None
        )
        found.requests = yield from ask_requests(topology, found.silent)

    def _names(self) -> Script[list[str]]:
        """Return the tables that have a policy, and rows or cold links anywhere; parts tables too."""
        names = yield from stored_tables(self.view, _TIMEOUTS, lambda answer: answer.names)
        return sorted(name for name in map(bytes.decode, names) if self.topology.policy(main_table(name)) is not None)

    # ------------------------------------------------------------ storage and cold

    def _sample(self, tiers: TableTiers, edges: list[int], old_before: int, first: int = MIN_TIMESTAMP) -> Script[None]:
        """Ask for more and more buckets, until the error is small enough. `old_before` splits one bin meanwhile.

        Rows below the timestamp `first` are bookkeeping: they have no age, and count only for the use of disks.
        """
        split = bisect_right(edges, old_before)
        edges = [max(first, edge) for edge in (first, *edges[:split], old_before, *edges[split:])]
        sums = _Sums(tiers.per_second, math.inf if self.found.exact else MAX_ROWS)
        wanted = tiers.buckets if self.found.exact else min(FIRST_SAMPLE, tiers.buckets)
        max_buckets = tiers.buckets if self.found.exact else min(MAX_SAMPLE, tiers.buckets)
        while sums.asked < wanted and not sums.is_exhausted:
            yield from self._ask_buckets(tiers.table, self.order[sums.asked : wanted], edges, sums, wanted)
            if not any(map(sum, sums.error_figures())):
                wanted = min(tiers.buckets, 2 * sums.asked)  # timelines may be few; empty buckets cost little
                continue
            needed = max(needed_sample(figures, tiers.buckets, self.target) for figures in sums.error_figures())
            if needed > sums.asked:
                wanted = min(max_buckets, max(needed, sums.asked + sums.asked // 2))
        tiers.buckets_asked = sums.asked
        tiers.factor = tiers.buckets / sums.asked
        storage, cold = (relative_error(figures, tiers.buckets) for figures in sums.error_figures())
        tiers.storage_error, tiers.cold_error = storage, cold
        aged = [column[1:] for column in sums.by_bin]
        tiers.old_items, tiers.old_bytes = (round(sum(one[: split + 1]) * tiers.factor) for one in aged[:2])
        for name, finer in zip(_COLUMNS, aged, strict=True):
            by_bin = [*finer[:split], finer[split] + finer[split + 1], *finer[split + 2 :]]
            setattr(tiers, name, [round(figure * tiers.factor) for figure in youngest_first(by_bin)])
        sizes = sums.sizes
        tiers.unsunk_since_us = sizes.unsunk_since_us
        cold_bytes = sum(sums.by_bin[-1]) + _INDEX_BYTES * sizes.blocks
        tiers.sunk_items, tiers.disk_items, tiers.disk_log, tiers.disk_timelines, tiers.disk_cold = (
            round(figure * tiers.factor)
            for figure in (sizes.sunk_items, sizes.items, sizes.log, sizes.timelines, cold_bytes)
        )

    def _ask_buckets(self, table: str, buckets: list[int], edges: list[int], sums: _Sums, wanted: int) -> Script[None]:
        by_group: dict[int, list[int]] = {}
        for bucket in buckets:
            by_group.setdefault(self.view.routing.storage_group_of(bucket), []).append(bucket)
        for owned in by_group.values():
            for part in buckets_at_once(owned):
                yield from self._ask_part(table, part, edges, sums)
                self.progress(sums.asked, wanted)

    def _ask_part(self, table: str, buckets: list[int], edges: list[int], sums: _Sums) -> Script[None]:
        """Ask for the ages in buckets, in as many requests as necessary; some may move to other groups meanwhile."""
        cursor, link_version = b"", 0  # within the first of them

        def ask() -> Script[tuple[list[int], Ages]]:
            routing = self.view.routing
            group = routing.storage_group_of(buckets[0])
            part = [bucket for bucket in buckets if routing.storage_group_of(bucket) == group]
            query = AskAges(table.encode(), pack_u32(part), pack_i64(edges), cursor)
            query.per_second, query.link_version = sums.per_second, link_version
            self.turn += 1
            nodes = replicas_of(self.view, group, self.turn)
            return part, (yield from ask_any(self.view, nodes, Query(query, Ages, _TIMEOUTS)))

        while buckets := buckets[: bool(cursor)] if sums.is_exhausted else buckets:
            part, answer = yield from despite_moves(self.view, ask)
            if not 0 <= answer.next <= len(part) or (not answer.next and answer.cursor <= cursor):
                raise Unavailable(f"a storage replica makes no progress in reporting the ages in bucket {part[0]}")
            sums.add(part, answer)
            asked = set(part)
            others = [bucket for bucket in buckets if bucket not in asked]
            buckets, cursor, link_version = part[answer.next :] + others, answer.cursor, answer.link_version

    # ------------------------------------------------------------ memory and reads

    def _memory(self, tiers: TableTiers, edges: list[int]) -> Script[None]:
        """Measure what cache nodes hold of a table. A sample's figures are scaled to the memory of all its pages."""
        asked = self.order[: tiers.buckets_asked] if tiers.buckets_asked < tiers.buckets else []
        table, packed = tiers.table.encode(), pack_i64(edges)
        sample = Query(AskCachedAges(table, pack_u32(asked), packed), CachedAges, _TIMEOUTS)
        answers, reasons = yield from sample.ask_all(self.cache_nodes)
        too_few = [node for node, answer in answers.items() if answer.looked_at < min(answer.pages, _FEW_PAGES)]
        whole, failed = yield from Query(AskCachedAges(table, b"", packed), CachedAges, _TIMEOUTS).ask_all(too_few)
        self.found.silent |= reasons | failed
        for answer in [one for node, one in (answers | whole).items() if node not in failed]:
            items, nbytes = unpack_i64(answer.items), unpack_i64(answer.nbytes)
            factor = answer.pages_bytes / sum(nbytes) if sum(nbytes) else 1.0
            add_to(tiers.memory_items, [round(figure * factor) for figure in youngest_first(items)])
            add_to(tiers.memory_bytes, [round(figure * factor) for figure in youngest_first(nbytes)])

    def _reads(self) -> Script[None]:
        """Count the reads of the tables: through cache nodes, and directly from storage nodes."""
        groups = range(self.topology.storage_groups)
        nodes = self.cache_nodes + [node for group in groups for node in self.view.routing.storage_nodes(group)]
        answers, reasons = yield from Query(AskReads(), ReadAges, _TIMEOUTS).ask_all(nodes)
        self.found.silent |= reasons
        tables = {tiers.table.encode(): tiers for tiers in self.found.tables}
        for answer in answers.values():
            self.found.reads_since_us = max(self.found.reads_since_us, self._now_us() - round(answer.counted_s * 1e6))
            hour, day = unpack_i64(answer.hour), unpack_i64(answer.day)
            for number, name in enumerate(answer.tables):
                if name in tables:
                    part = slice(number * BINS, (number + 1) * BINS)
                    add_to(tables[name].reads_hour, hour[part])
                    add_to(tables[name].reads_day, day[part])


def _add_parts(tiers: TableTiers, parts: TableTiers) -> None:
    """Add the bytes of a table's large values, which have a sample of their own. Their heads were counted as items."""
    both = tiers, parts
    tiers.storage_error = _error_of_sum([(sum(one.storage_bytes), one.storage_error) for one in both])
    tiers.cold_error = _error_of_sum([(sum(one.cold_raw_bytes), one.cold_error) for one in both])
    tiers.buckets_asked, tiers.factor = min((one.buckets_asked, one.factor) for one in both)
    for name in ("storage_bytes", "cold_raw_bytes", "cold_bytes"):
        add_to(getattr(tiers, name), getattr(parts, name))
    for name in ("disk_items", "disk_log", "disk_timelines", "disk_cold", "old_bytes"):
        setattr(tiers, name, getattr(tiers, name) + getattr(parts, name))


def _error_of_sum(estimates: Sequence[tuple[int, float]]) -> float:
    """Return a bound for the relative error of a sum, given each figure with its own."""
    total = sum(figure for figure, _ in estimates)
    if not total:
        return max(error for _, error in estimates)
    return sum(figure * error for figure, error in estimates if figure) / total


class _Sums:
    """Figures of the buckets asked so far: by bin in the order of edges, and for each bucket."""

    def __init__(self, per_second: int, max_rows: float) -> None:
        self.per_second = per_second
        self.sizes = BucketSizes()
        self._max_rows = max_rows
        self.by_bin = [[0] * (BINS + 2) for _ in _COLUMNS]  # one is without age, one split at `cold_after`
        self._storage: dict[int, int] = {}
        self._cold: dict[int, int] = {}

    @property
    def asked(self) -> int:
        """Number of buckets that were begun."""
        return len(self._storage)

    @property
    def is_exhausted(self) -> bool:
        """Whether the row budget is used up. At least two buckets are needed to estimate the error."""
        return self.sizes.rows >= self._max_rows and self.asked >= 2

    def add(self, buckets: list[int], answer: Ages) -> None:
        more = answer.sizes or BucketSizes()
        for name in ("rows", "items", "log", "timelines", "blocks", "sunk_items"):
            setattr(self.sizes, name, getattr(self.sizes, name) + getattr(more, name))
        times = [at for at in (self.sizes.unsunk_since_us, more.unsunk_since_us) if at is not None]
        self.sizes.unsunk_since_us = min(times, default=None)
        columns = answer.items, answer.nbytes, answer.cold_items, answer.cold_raw, answer.cold_bytes
        for sums, column in zip(self.by_bin, columns, strict=True):
            add_to(sums, unpack_i64(column))
        pairs = zip(buckets, unpack_i64(answer.bucket_nbytes), unpack_i64(answer.bucket_cold_raw), strict=False)
        for bucket, nbytes, cold_raw in pairs:
            self._storage[bucket] = self._storage.get(bucket, 0) + nbytes
            self._cold[bucket] = self._cold.get(bucket, 0) + cold_raw

    def error_figures(self) -> tuple[list[int], list[int]]:
        """Return by bucket the figures whose totals must be accurate: storage bytes and raw cold bytes."""
        return list(self._storage.values()), list(self._cold.values())


def accuracy_text(tiers: TableTiers) -> str:
    """Describe the accuracy of the storage and cold figures in words."""
    if tiers.buckets_asked >= tiers.buckets:
        return f"all {tiers.buckets:,} buckets were asked"
    errors = {"storage": tiers.storage_error, "cold": tiers.cold_error}
    within = [f"{tier} bytes within {error:.1%}" for tier, error in errors.items() if math.isfinite(error)]
    parts = [f"{', '.join(within)} in 95 of 100 cases"] if within else []
    parts += [f"no {tier} data in these buckets" for tier, error in errors.items() if math.isinf(error)]
    return (
        f"{tiers.buckets_asked:,} of {tiers.buckets:,} buckets were asked, figures are scaled by "
        f"{float(f'{tiers.factor:.4g}'):g}: {'; '.join(parts)}"
    )


# ---------------------------------------------------------------- estimates from a sample


# Timelines are spread over buckets by a hash, so any set of buckets is a uniform sample of timelines. A total is
# estimated as (all buckets / buckets asked) times what was found. Its error follows from how much the buckets differ
# (Cochran, "Sampling Techniques", 1977, section 2.6: simple random sampling without replacement).


def sample_order(buckets: int) -> list[int]:
    """Return all buckets in a fixed pseudo-random order: each prefix of it is a sample."""
    return sorted(range(buckets), key=lambda bucket: xxhash.xxh3_64_intdigest(bucket.to_bytes(4, "big"), seed=_SEED))


def relative_error(found: Sequence[int], population: int) -> float:
    """Return half the width of the 95 % interval of an estimated total, as a fraction of that total.

    `found`: the figure in each bucket asked, of `population` buckets in all. 0 if all were asked; infinite for a single
    bucket of several, or if nothing was found: neither says anything about the others.
    """
    count, total = len(found), sum(found)
    if count >= population:
        return 0.0
    if count < 2 or not total:
        return math.inf
    mean = total / count
    variance = sum((figure - mean) ** 2 for figure in found) / (count - 1)
    standard_error = math.sqrt(variance / count * (1 - count / population))
    return _NORMAL_95 * standard_error / mean


def needed_sample(found: Sequence[int], population: int, target: float) -> int:
    """Return how many buckets would reduce the relative error to `target`, if all buckets are like those found.

    If nothing was found in the buckets asked, their number is returned.
    """
    error = relative_error(found, population)
    count = len(found)
    if error <= target or not sum(found):
        return count
    if math.isinf(error) or target <= 0:
        return population
    spread = (error / target) ** 2 * count / (1 - count / population)  # sample of an infinite population
    return min(population, math.ceil(spread / (1 + spread / population)))
