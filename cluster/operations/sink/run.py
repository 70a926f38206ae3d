"""State that all parts of one run of the sink share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TypeVar

from ...errors import TimeTierError, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.rate_limits import RateLimits, Traffic, rate_limited
from ...infra.scripting.view import View
from ...model.blocks.link import Link
from ...model.keys import bucket_of
from ...model.messages import Message
from ...model.placement.bucket_set import BucketSet
from ...model.placement.topology import TablePolicy
from .plan import CutOffs
from .report import SinkReport
from .run_record import Epoch, Fenced
from .settings import SinkSettings

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class TableSink:
    """One table to sink, and up to which cut-offs.

    `wait_limit`: rows older than these cut-offs do not wait for a window to fill (`SinkSettings.min_block_bytes`);
    None: no row waits. `every_timeline`: see `Scan`.
    """

    table: bytes
    policy: TablePolicy
    cut_offs: CutOffs
    wait_limit: CutOffs | None = None
    every_timeline: bool = False


class StoreFailed(Unavailable):
    """Calls for an object store were given up, and the report already says so."""


@dataclass(slots=True)
class ObjectStores:
    """What a run knows about cold groups in object stores.

    `doubt_us`: when a PUT last ended without a known outcome, or a run was found not to have ended; 0 for never. Such a
    PUT is expected to be listed within `late_s`, or never. Only the time of erasure depends on that, and no data do.
    `tokens`, `errors`: by URL. `foreign`: why a URL is not this cluster's. `turn`: by group, the replica to ask.
    `failed`: by group and kind of response, the files that were given up since the last success. `blocks`: responses
    for blocks that are needed next, by file and offset.
    """

    late_s: float
    doubt_us: int = 0
    tokens: dict[str, list[str]] = field(default_factory=dict)
    foreign: dict[str, str] = field(default_factory=dict)
    turn: dict[int, int] = field(default_factory=dict)
    failed: dict[tuple[int, type], set[str]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)
    blocks: dict[tuple[str, int], Message | None] = field(default_factory=dict)

    @property
    def quiet_us(self) -> int:
        """The time from which a listing shows all files that the record of the runs does not know of."""
        return self.doubt_us and self.doubt_us + int(self.late_s * 1e6)


@dataclass(slots=True)
class SinkRun:
    """One run, or one subtask of it.

    `now_us`: its start in microseconds since 1970; `began_s`: its start on the view's clock. `unclean`: the outcome of
    some write is unknown. `unlinked`: buckets whose rows of the current table were read but may not be named by any
    link of this run. `scanning`: the bucket being read, as far as known. `is_ahead`: its clock is ahead of those of
    storage nodes. `collected_us`: large values that were deleted before this time have no parts any more, unless
    `uncollected` says why they may; None if there are no large values. `unconfirmed_us`: nothing is deleted by a later
    time, since some storage node has seen the clocks jump from there.

    `cold_group`: that of a subtask, and `own` its buckets; None for all. `absent`: the storage groups that were down
    when the run began, each with the reason. `awaited`: those of them for whose sake something is `uncollected`.
    `has_no_chunks`: it has seen that no chunk was ever noted. `unfit`: its cold groups that could take no file when it
    began, each with the reason. `silent`: those of them of which no node answered. `has_backups`: whether the
    cluster may have any; None until that matters.
    """

    view: View
    settings: SinkSettings
    run: str
    tables: Sequence[TableSink]
    now_us: int
    began_s: float
    epoch: Epoch
    report: SinkReport
    stores: ObjectStores
    unclean: bool = False
    unlinked: set[int] = field(default_factory=set)
    scanning: int = 0
    is_ahead: bool = False
    collected_us: int | None = None
    uncollected: str = ""
    unconfirmed_us: int | None = None
    cold_group: int | None = None
    own: BucketSet | None = None
    absent: Mapping[int, str] = field(default_factory=dict)
    awaited: set[int] = field(default_factory=set)
    has_no_chunks: bool = False
    unfit: dict[int, str] = field(default_factory=dict)
    silent: set[int] = field(default_factory=set)
    has_backups: bool | None = None

    @property
    def cold_groups(self) -> list[int]:
        """Its cold groups that may have files."""
        return self.view.routing.topology.used_cold_groups if self.cold_group is None else [self.cold_group]

    @property
    def storage_groups(self) -> list[int]:
        """The storage groups that have some of its buckets now, unless they are absent."""
        return [group for group in self._groups_of_buckets() if group not in self.absent]

    @property
    def lacking(self) -> list[int]:
        """Those that are absent."""
        return [group for group in self._groups_of_buckets() if group in self.absent]

    def _groups_of_buckets(self) -> Iterable[int]:
        routing = self.view.routing
        if self.own is None:
            return range(routing.topology.storage_groups)
        return sorted(set(routing.storage_owners(0, routing.topology.buckets)[self.own.mask].tolist()))

    def reachable(self) -> BucketSet | None:
        """Return its buckets, but for those of absent groups; None if that is all of the cluster's."""
        if not self.absent:
            return self.own
        buckets = range(self.view.routing.topology.buckets)
        return BucketSet.of(self.reachable_of(buckets), len(buckets))

    def reachable_of(self, buckets: Iterable[int]) -> list[int]:
        """Return those of some buckets that are its own, and of no absent group."""
        return self.present_of(buckets if self.own is None else filter(self.own.__contains__, buckets))

    def present_of(self, buckets: Iterable[int]) -> list[int]:
        """Return those of some buckets that are of no absent group."""
        group_of = self.view.routing.storage_group_of
        return [bucket for bucket in buckets if group_of(bucket) not in self.absent] if self.absent else list(buckets)

    def is_absent(self, timeline: bytes) -> bool:
        """Return whether a timeline is of an absent group."""
        return not self.present_of([bucket_of(timeline)])

    def require_own(self, cold_groups: Iterable[int]) -> None:
        """Raise Fenced if a subtask is about to touch the files of another: their sections would not know of it."""
        if self.cold_group is not None and any(group != self.cold_group for group in cold_groups):
            raise Fenced("blocks have begun to move between cold groups")

    def time_us(self) -> int:
        """Return microseconds since 1970."""
        return self.now_us + int((self.view.now() - self.began_s) * 1e6)

    def spared_changes_s(self) -> float:
        """Return up to which age a purge leaves the changes that wait for consumer groups."""
        since_us = self.settings.purges_changes_us
        return 0.0 if since_us is None else max(0.0, (self.time_us() - since_us) / 1e6)

    def confirmed(self, time_us: int) -> int:
        """Return a time, or the earlier one that a storage node expects."""
        return time_us if self.unconfirmed_us is None else min(time_us, self.unconfirmed_us)

    def collected_before(self, time_us: int) -> None:
        """Record that a large value which was deleted at this time or later may still have its bytes."""
        self.collected_us = time_us if self.collected_us is None else min(self.collected_us, time_us)

    def cold_nodes(self, group: int) -> list[str]:
        return self.view.routing.topology.cold_nodes(group)

    def url_of(self, group: int) -> str:
        """Return the URL under which a cold group stores, "" for disks."""
        prefix = self.view.routing.topology.prefix_of(group)
        return "" if prefix is None else prefix.url

    @property
    def object_groups(self) -> list[int]:
        """The cold groups in object stores that may have files."""
        return [group for group in self.cold_groups if self.url_of(group)]

    def leaves_to_owner(self, group: int) -> bool:
        """Return whether blocks move away from a group whose files are another cluster's, and so stay."""
        return self.url_of(group) in self.stores.foreign and self.view.routing.topology.is_leaving(group)

    def add_error(self, what: str, error: TimeTierError) -> None:
        """Report what failed and why, unless it follows from trouble with an object store."""
        if not isinstance(error, StoreFailed):
            self.report.add_error(f"{what}: {error.message}")

    def files_of(self, link: Link) -> dict[str, int]:
        """Return the files with the blocks of a link, and their cold group."""
        group = self.view.routing.cold_group_with(link.bucket, link.cold_group)
        return dict.fromkeys((block.file for block in link.blocks), group)

    @contextmanager
    def until_fenced(self) -> Iterator[None]:
        """End a block, and report why, when a later run has begun."""
        try:
            yield
        except Fenced as fenced:
            self.report.fenced = str(fenced)
            self.report.add_error(f"this run has stopped: {fenced}")

    def limited(self, script: Script[T], limits: RateLimits | Callable[[], RateLimits]) -> Script[T]:
        """Run `script` within rate limits, and add its calls and pauses to the report."""
        traffic = Traffic()
        result = yield from rate_limited(script, limits, self.view.now, traffic)
        self.report.calls += traffic.calls
        self.report.waited_s += traffic.waited_s
        self.report.seconds = self.view.now() - self.began_s
        return result

    def timed(self, step: str, script: Script[T]) -> Script[T]:
        """Run `script` and record its time under `step`, less that of steps within it."""
        spent = self.report.step_seconds
        began_s = self.view.now()
        inner_s = sum(spent.values())
        try:
            return (yield from script)
        finally:
            inner_s = sum(spent.values()) - inner_s
            spent[step] = spent.get(step, 0.0) + self.view.now() - began_s - inner_s
