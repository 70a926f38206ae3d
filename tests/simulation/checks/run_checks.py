"""Checks that observe a run: replicas, engines, caches, cold folders, and the messages that they send.

They have no side effects: no row is read through the engine's own methods, which would commit pending writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.object_stores.store import file_key
from timetier.cluster.model.blocks.block import DecodedBlock, checksum, decode_block
from timetier.cluster.model.blocks.erasure_rounds import run_timeline
from timetier.cluster.model.blocks.link import Block, Link, decode_link
from timetier.cluster.model.boot_ids import decode_boot_id
from timetier.cluster.model.keys import (
    bucket_of,
    is_system,
    split_item_key,
    split_timeline,
    system_timeline,
    timeline_hash,
    timestamp_floor,
)
from timetier.cluster.model.messages import (
    ERASE,
    PUT,
    WIPE,
    Accepted,
    AcceptedAll,
    Accepts,
    BootId,
    PeerBatch,
    PeerMessage,
    Promise,
    unpack_u32,
)
from timetier.cluster.model.timelines.packed_items import unpack_items
from timetier.cluster.nodes.cache.pages.page import CachedPage
from timetier.cluster.nodes.replica.state.rows import (
    TimelineMeta,
    boot_id_key,
    decode_record,
    decode_row,
    log_entry,
    log_key,
    meta_key,
    prefix_end,
    row_key,
    rows_prefix,
    version_of,
)
from timetier.cluster.nodes.replica.state.timeline import Timeline
from timetier.cluster.nodes.replica.state.timeline_cache import TimelineCache

from ...helpers.fakes.memory_engine import Batch
from ...helpers.groups.single_accepts import singles
from ..environment.disk import SimDisk, SimEngine
from ..plan import BUCKETS
from ..trace import show_key, show_timeline
from .accepted_losses import AcceptedLossChecks
from .answers import watch_answers
from .cuts import CutChecks
from .datasets import DatasetChecks
from .expiry import ExpiryChecks
from .large_values import PARTS, RESET_TIMELINE, TIMELINE, check_heads
from .moved_buckets import left_over
from .objects import ObjectChecks
from .sink import SinkChecks
from .truth import Entry, History, Truth
from .version_cache import VersionCacheChecks

if TYPE_CHECKING:
    from timetier.cluster.nodes.replica.replica import Replica

    from ..world import World

VERSION_BYTES = 8


class RunChecks:
    """The checks of one run. `report(guarantee, how)` is called with violations."""

    def __init__(self, world: World, report: Callable[[str, str], None]) -> None:
        self.truth = Truth(report, keys_expire=bool(world.plan.shape.keys_for_s))
        self.checked_pages = 0
        self.checked_evictions = 0
        self.checked_answers = 0
        self.versions = VersionCacheChecks(world.plan, self.truth, report)
        self.sinks = SinkChecks(world, self.truth, report)
        self.objects = ObjectChecks(world, report)
        self.expiry = ExpiryChecks(world, self.truth, report)
        self.datasets = DatasetChecks(self.truth, self.expiry, self.links, self._rows_written, report)
        self.accepted_losses = AcceptedLossChecks(world, report)
        self.cuts = CutChecks(world, self.truth, report)
        self._runs = run_timeline(BUCKETS)
        self._world = world
        self._report = report
        self._early_pages: list[tuple[str, bytes, CachedPage]] = []
        self._evicted: dict[str, set[bytes]] = {}
        self._boot_ids: dict[str, set[BootId]] = {}
        self._accept_batches: dict[tuple[BootId, int], Accepts] = {}
        self._decoded: dict[tuple[str, int, int], DecodedBlock] = {}

    # ------------------------------------------------------------ chosen entries

    def replica(self, name: str, replica: Replica, engine: SimEngine) -> None:
        """Observe a replica's boot from its start."""
        if replica.core.boot_id in self._boot_ids.setdefault(name, set()):
            self._report("each life has its own ballots", f"{name} begins the life {replica.core.boot_id} again")
        self._boot_ids[name].add(replica.core.boot_id)
        inner = replica.core.on_chosen

        def on_chosen(timeline: Timeline, number: int, request_ids: list[bytes]) -> None:
            if number < timeline.log_low:  # a state without request ids
                if self.accepted_losses.is_on and _is_rebuilt(replica, timeline):
                    self.accepted_losses.rebuilt(name, engine, timeline)
                elif number > max(self.truth.of(timeline.key).entries, default=0):
                    self._report("one value per entry", f"{name} has {show_timeline(timeline.key)} at {number} first")
                inner(timeline, number, request_ids)
                return
            known = self.truth.of(timeline.key).version
            self.truth.chosen(name, timeline.key, number, _entry(engine, timeline.key, number, request_ids))
            self.cuts.chosen(timeline.key, number)
            if self.truth.of(timeline.key).version > known:
                self._on_version(timeline.key, number)
                if is_system(timeline.key):
                    self.expiry.chosen(timeline.key, known)
            if self._world.topology.restoring is None:  # else no client is answered until all replicas have it
                self._check_majority(name, timeline.key, number, request_ids)
            inner(timeline, number, request_ids)

        replica.core.on_chosen = on_chosen
        watch_answers(name, replica.reads, self._report)
        engine.on_commit = lambda batch: self._on_commit(name, engine, batch)
        self.versions.replica(name, replica.core.versions, engine, self._world.nodes[name].disk)

    def _on_version(self, timeline: bytes, number: int) -> None:
        """Run the checks for a version that the first replica has reached."""
        self._world.clocks.chosen(timeline, number)
        if timeline == TIMELINE:
            check_heads(self.truth, number, self._report)
        if is_system(timeline):
            self.new_links(timeline, number)
        elif timeline == self._runs:
            self.sinks.record(number)
        else:
            self.sinks.chosen(timeline, number)

    def new_links(self, system: bytes, version: int) -> None:
        """Check the links of a bucket that were chosen, or restored."""
        self._check_links(system)
        self.sinks.links_chosen(system, self.links(system, version), lambda link, block: self._block(link, block)[0])

    def cold_file_removed(self, node: str, path: Path) -> None:
        """Check a file that a cold node removes."""
        self.sinks.file_removed(node, path)
        self._world.after_step(self.all_links)

    def _check_majority(self, name: str, timeline: bytes, number: int, request_ids: list[bytes]) -> None:
        """Check that an entry that a replica considers chosen is on the disks of a majority."""
        accepted_as = self.truth.of(timeline).entries[number].accepted_as(number)
        copies = max(
            sum(_holds_entry(disk.engine.synced, timeline, accepted_as, request_ids) for disk in disks)
            for disks in self._disks_of(timeline)
        )
        if copies < 2 and not self._world.lately_lost():
            self._report(
                "chosen by a majority",
                f"{name} takes entry {number} of {show_timeline(timeline)} for chosen, which {copies} disks hold",
            )

    # ------------------------------------------------------------ answers and what they promise

    def peer_batch(self, disk: SimDisk, peer: str, batch: PeerBatch) -> None:
        """Check that the promises and acceptances that a replica sends to a peer are on its disk."""
        rows = disk.engine.synced
        for message in self._one_by_one(batch.messages):
            if isinstance(message, Accepted | Promise):
                self.checked_answers += 1
                chosen = self.truth.of(message.timeline).entries.get(message.entry)
                if not _is_durable(rows, message, chosen):
                    self._report(
                        "answers after the fsync",
                        f"{disk.name} sends {peer} {type(message).__name__} of entry {message.entry} of "
                        f"{show_timeline(message.timeline)} at {message.ballot}, which is not on its disk",
                    )

    def _one_by_one(self, messages: list[PeerMessage]) -> Iterator[PeerMessage]:
        """Yield messages, with the votes of an accept batch split by entry."""
        for message in messages:
            if isinstance(message, Accepts):
                self._accept_batches[message.boot_id, message.number] = message
            elif isinstance(message, AcceptedAll):
                others = unpack_u32(message.others)
                for index, accept in enumerate(singles(self._accept_batches[message.boot_id, message.number])):
                    if index not in others:
                        yield Accepted(accept.timeline, accept.entry, accept.ballot)
            else:
                yield message

    def acknowledged(self, timeline: bytes, version: int, key: bytes, kind: int, value: bytes, who: str) -> None:
        """Check a write that was acknowledged to a client as part of the entry `version`."""
        entry = self.truth.of(timeline).entries.get(version)
        where = f"entry {version} of {show_timeline(timeline)}"
        if entry is None:
            self._report("acknowledged writes survive", f"{where} was acknowledged to {who}, but no replica has it")
            return
        if entry.keys is not None:
            wanted = (kind, key, value)
            hides = key in entry.keys or WIPE in entry.kinds or ERASE in entry.kinds
            merged_away = len(entry.request_ids) > 1 and hides
            if wanted not in zip(entry.kinds, entry.keys, entry.values, strict=True) and not merged_away:
                told = f"{show_key(key)} = {value[:24]!r}"
                self._report("acknowledged writes survive", f"{who} was told that {where} has {told}; it has {entry}")
        copies = max(
            sum(_knows_entry(disk.engine.synced, timeline, entry.accepted_as(version)) for disk in disks)
            for disks in self._disks_of(timeline)
        )
        if copies < 2 and not self._world.lately_lost():
            self._report("acknowledged writes survive", f"{where} was acknowledged to {who} with {copies} copies")

    def _disks_of(self, timeline: bytes) -> list[list[SimDisk]]:
        """Return the disks of each group that may serve a timeline: while buckets move, that may be either."""
        world, shape = self._world, self._world.plan.shape
        groups = range(shape.most_groups) if shape.grows else [world.routing.storage_group_of(bucket_of(timeline))]
        return [[world.nodes[name].disk for name in world.routing.storage_nodes(group)] for group in groups]

    # ------------------------------------------------------------ cache pages

    def page(self, name: str, timeline: bytes, page: CachedPage) -> None:
        """Check a page that a cache stores."""
        if page.version > self.truth.of(timeline).version:
            self._early_pages.append((name, timeline, page))  # a reader may know it before any replica has applied it
        else:
            self._check_page(name, timeline, page)

    def early_pages(self) -> None:
        """Check the pages that were ahead of what any replica had applied."""
        waiting, self._early_pages = self._early_pages, []
        for name, timeline, page in waiting:
            history = self.truth.of(timeline)
            if page.version > history.version:
                self._report("cached pages are true", f"{name}: {_page_name(timeline, page)} is of no chosen version")
            elif not history.was_open_at_loss(page.version):
                self._check_page(name, timeline, page)

    def _check_page(self, name: str, timeline: bytes, page: CachedPage) -> None:
        self.checked_pages += 1
        items = self.truth.of(timeline).items(page.version)
        floor = timestamp_floor(page.horizon)
        wanted = {key: (row.version, row.value) for key, row in items.items() if page.contains(key) and key >= floor}
        found = {
            key: (item.version, item.value)
            for key, item in zip(page.keys, unpack_items(page.packed, len(page)), strict=True)
        }
        if found != wanted:
            self._report(
                "cached pages are true",
                f"{name}: {_page_name(timeline, page)} has {_difference(found, wanted)}",
            )

    # ------------------------------------------------------------ G8: hot, or behind a link

    def _on_commit(self, name: str, engine: SimEngine, batch: Batch) -> None:
        self.expiry.committed(batch)
        self.cuts.committed(batch, partial(_entry, engine))
        for key, value in batch:
            if value is None and key[:1] == b"R":
                timeline = _timeline_of_row(key)
                if not is_system(timeline):
                    self._evicted.setdefault(name, set()).add(timeline)
        if name in self._evicted:
            self._world.after_step(lambda: self._check_evicted(name))

    def _check_evicted(self, name: str) -> None:
        timelines = self._evicted.pop(name, set())
        for timeline in sorted(timelines):
            self.replica_has_all(name, timeline)

    def replica_has_all(self, name: str, timeline: bytes) -> None:
        """Check that every live item at a replica's applied version is in its rows or behind a link."""
        found = self._world.replica(name)
        if found is None:
            return
        replica, engine = found
        if bucket_of(timeline) not in replica.core.owned:
            return  # another group has the truth
        if self._world.plan.shape.has_bad_blocks and replica.core.quarantine.has_lost(timeline):
            return  # it abstains
        self.checked_evictions += 1
        version = chosen_of(replica, engine, timeline)
        history = self.truth.of(timeline)
        if version > history.version:
            return  # a state with entries of unknown content
        system = system_timeline(bucket_of(timeline))
        floor = timestamp_floor(self.expiry.horizon_of(timeline, chosen_of(replica, engine, system)))
        prefix = rows_prefix(timeline)
        rows = engine.peek_range(prefix, prefix_end(prefix))
        hot = {(row[len(prefix) : -VERSION_BYTES], version_of(row)): value for row, value in rows.items()}
        cold: dict[tuple[bytes, int], bytes] | None = None
        for key, row in history.items(version).items():
            value = hot.get((key, row.version))
            if key < floor:
                continue
            if value is not None:
                if decode_row(value)[1:] != (PUT, row.value):
                    self._report("rows are what was written", f"{name}: {show_timeline(timeline)} {show_key(key)}")
                continue
            if cold is None:
                cold = self._cold_rows(replica, engine, timeline)
            if cold.get((key, row.version)) != row.value and not self._is_overtaken(
                timeline, version, key, row.version
            ):
                self._report(
                    "G8: every item is hot or behind a link",
                    f"{name} at version {version} of {show_timeline(timeline)} has neither row nor block of "
                    f"{show_key(key)} of version {row.version}",
                )

    def _is_overtaken(self, timeline: bytes, version: int, key: bytes, item_version: int) -> bool:
        """Return whether an item is gone as of a link or horizon that is ahead of a replica at `version`.

        A replica that lags may have evicted the item by a link that the next generation has replaced: the block then
        holds the successors of the item, up to a version that this replica has not reached yet. Until it does, its rows
        are not used in any answer, since that version was read from a majority. The same applies to an item that has
        expired by a horizon which this replica has not reached yet: every reader learns the greatest one of a majority.
        """
        _, table, owner = split_timeline(timeline)
        history, system = self.truth.of(timeline), system_timeline(bucket_of(timeline))
        if key < timestamp_floor(self.expiry.horizon_of(timeline, self.truth.of(system).version)):
            return True
        if timeline == PARTS and key not in history.items(history.version):
            return True  # the empty link of a deleted part may be gone
        if timeline == RESET_TIMELINE:
            return True  # a horizon in the future may have hidden any of its items
        timestamp = split_item_key(key)[0]
        for link in self.links(system, self.truth.of(system).version):
            if link.table == table and link.window_start <= timestamp < link.window_end:
                needed = link.needed_version(timeline_hash(table, owner))
                later = history.items(min(needed, history.version)).get(key)
                if needed > version and (later is None or later.version > item_version):
                    return True
        return False

    def _cold_rows(self, replica: Replica, engine: SimEngine, timeline: bytes) -> dict[tuple[bytes, int], bytes]:
        """Return the rows of a timeline behind links: those that a replica has applied, and the latest ones.

        The latter are needed because a replica that lags may know only links whose files have been replaced.
        """
        return self.cold_rows(timeline, chosen_of(replica, engine, system_timeline(bucket_of(timeline))))

    def cold_rows(self, timeline: bytes, *earlier: int) -> dict[tuple[bytes, int], bytes]:
        """Return the rows of a timeline behind the latest links, and behind those of some `earlier` versions."""
        _, table, owner = split_timeline(timeline)
        system = system_timeline(bucket_of(timeline))
        versions = {*earlier, self.truth.of(system).version}
        found: dict[tuple[bytes, int], bytes] = {}
        for link in [link for version in sorted(versions) for link in self.links(system, version)]:
            for block in link.blocks_of(owner) if link.table == table else []:
                decoded, _ = self._block(link, block)
                if decoded is not None:
                    keys, values, of_version, _ = decoded.rows_of(owner)
                    rows = zip(keys, of_version, values, strict=True)
                    found.update(((key, version), value) for key, version, value in rows)
        return found

    def has_sunk(self, timeline: bytes, key: bytes, version: int) -> bool:
        """Return whether a chosen link covers a version of an item."""
        system, timestamp = system_timeline(bucket_of(timeline)), split_item_key(key)[0]
        return any(
            version <= rule.version and link.window_start <= timestamp < min(link.window_end, rule.event_before)
            for link in self.links(system, self.truth.of(system).version)
            for rule in link.rules_of(timeline_hash(*split_timeline(timeline)[1:]))
        )

    def links(self, system: bytes, version: int) -> list[Link]:
        """Return the links of a bucket as of a version of its system timeline."""
        history = self.truth.of(system)
        if version > history.version:
            return []
        links = []
        for row in history.items(version).values():
            try:
                links.append(decode_link(row.value))
            except TimeTierError:
                continue  # a fence or a horizon
        return links

    def _block(self, link: Link, block: Block) -> tuple[DecodedBlock | None, int]:
        """Return a block, and the number of cold nodes that have it intact on their disks or in their object store."""
        copies = 0
        place = block.file, block.offset, block.length
        for content in self._copies(link, block.file):
            data = content[block.offset : block.offset + block.length]
            if len(data) == block.length and checksum(data) == block.crc:
                copies += 1
                if place not in self._decoded:
                    self._decoded[place] = decode_block(data, link.format)
        return (self._decoded[place] if copies else None), copies

    def _copies(self, link: Link, file: str) -> list[bytes]:
        """Return the durable content of a link's file for each cold node that has it."""
        world = self._world
        group = world.routing.cold_group_with(link.bucket, link.cold_group)
        if (prefix := world.topology.prefix_of(group)) is not None:
            found = world.objects.objects.get(f"{prefix.url}/{file_key(group, file)}")
            return [] if found is None else [found.data] * world.topology.cold_replicas
        folders = world.cold_folders(link)
        return [inode.synced for one in folders for path, inode in one.synced_names.items() if path.name == file]

    def _rows_written(self, link: Link, block: Block) -> DecodedBlock | None:
        """Return a block as it was when its link was chosen, even if its file has changed or is gone."""
        return self._decoded.get((block.file, block.offset, block.length)) or self._block(link, block)[0]

    def nothing_is_left_over(self) -> None:
        """Check that no replica keeps anything of buckets that it has deleted."""
        for name, node in self._world.nodes.items():
            found = self._world.replica(name) if node.tier == "storage" else None
            if found is not None and (left := left_over(*found)):
                self._report("what has moved leaves nothing behind", f"{name} has {left}")

    def all_with_state_have_meta_rows(self) -> None:
        """Check that each replica has a meta row for each timeline with a record: else it would treat it as new."""
        for name, node in self._world.nodes.items():
            found = self._world.replica(name) if node.tier == "storage" else None
            for timeline in sorted(self.truth.timelines) if found is not None else []:
                low, high = b"L" + timeline, b"L" + timeline + b"\xff"
                if found and found[1].peek(b"M" + timeline) is None and list(found[1].peek_range(low, high)):
                    self._report(
                        "whatever has state has a meta row",
                        f"{name} has a record of {show_timeline(timeline)}, but no meta row",
                    )
                    return

    def expired_and_wiped_rows_are_gone(self, *, sunk: bool) -> None:
        """Check expired and wiped rows at rest. `sunk`: the sink has since run without errors."""
        self.expiry.rows_are_gone()
        self.expiry.wipes_are_noted(self.links)
        if sunk:
            self.expiry.wiped_rows_are_gone(self.links, lambda link, block: self._block(link, block)[0])

    def all_links(self) -> None:
        """Check that the blocks of all current links exist."""
        for timeline in sorted(self.truth.timelines):
            if is_system(timeline):
                self._check_links(timeline)

    def _check_links(self, system: bytes) -> None:
        needed = self._world.cold_copies_needed
        for link in self.links(system, self.truth.of(system).version):
            for block in link.blocks:
                _, copies = self._block(link, block)
                if copies < needed:
                    self._report(
                        "G8: every item is hot or behind a link",
                        f"the link of {show_timeline(system)} to {block.file} at {block.offset} is chosen, but "
                        f"{copies} cold nodes have that block whole; {needed} should",
                    )

    # ------------------------------------------------------------ at rest

    def replicas_are_equal(self) -> None:
        """Check that each replica has all live items, and no row that was never chosen."""
        for name, node in self._world.nodes.items():
            if node.tier != "storage":
                continue
            for timeline, history in sorted(self.truth.timelines.items()):
                if is_system(timeline) or name not in self._world.voters(timeline):
                    continue
                self.replica_has_all(name, timeline)
                found = self._world.replica(name)
                assert found is not None, "all replicas run when they are compared"
                self._no_stray_rows(name, found[1], timeline, history)

    def _no_stray_rows(self, name: str, engine: SimEngine, timeline: bytes, history: History) -> None:
        prefix = rows_prefix(timeline)
        for row in engine.peek_range(prefix, prefix_end(prefix)):
            key, version = row[len(prefix) : -VERSION_BYTES], version_of(row)
            entry = history.entries.get(version)
            if entry is None:
                # A delayed request that has just been accepted: its outcome is still open.
                record = engine.peek(log_key(timeline, version))
                if record is not None and version == history.version + 1 and key in decode_record(record).keys:
                    continue
            if entry is None or (entry.keys is not None and key not in entry.keys):
                self._report(
                    "rows are what was written",
                    f"{name}: {show_timeline(timeline)} has a row of {show_key(key)} at version {version}, "
                    f"which no chosen entry wrote; that is {entry}",
                )


# ---------------------------------------------------------------- what is on disks


def chosen_of(replica: Replica, engine: SimEngine, timeline: bytes) -> int:
    """Return the version that a replica has applied, without making it load the timeline."""
    known = _timelines_of(replica).peek(timeline)
    if known is not None:
        return known.chosen
    row = engine.peek(meta_key(timeline))
    chosen = TimelineMeta.decode(row).chosen if row is not None else 0
    entries = [log_entry(key) for key in engine.peek_range(log_key(timeline, chosen), prefix_end(b"L" + timeline))]
    return max([chosen, *(entry - 1 for entry in entries)])


def _timelines_of(replica: Replica) -> TimelineCache:
    """Return the timelines in a replica's memory. In release 0.9 its core has their methods."""
    return cast("TimelineCache", getattr(replica.core, "timelines", replica.core))


def _is_rebuilt(replica: Replica, timeline: Timeline) -> bool:
    """Return whether a replica has made the state of a lost timeline itself, and not copied it from a peer."""
    return replica.core.quarantine.has_lost(timeline.key) and timeline.key not in _timelines_of(replica).relearned


def _entry(engine: SimEngine, timeline: bytes, number: int, request_ids: list[bytes]) -> Entry:
    encoded = engine.peek(log_key(timeline, number))
    record = decode_record(encoded) if encoded is not None else None
    if record is None or not record.keys:
        return Entry(tuple(request_ids))
    values = []
    for key in record.keys:
        row = engine.peek(row_key(timeline, key, number)) if key else None
        values.append(decode_row(row)[2] if row is not None else b"")
    items, jumped_from = (record.kinds, tuple(record.keys), tuple(values)), record.jump and record.jump[0]
    return Entry(tuple(record.request_ids), record.origin, record.written, *items, jumped_from)


def noted_boot_id(rows: dict[bytes, bytes], replica: int) -> BootId | None:
    """Return the greatest boot of a peer that is recorded on a replica's disk."""
    row = rows.get(boot_id_key(replica))
    return decode_boot_id(row) if row is not None else None


def _meta(rows: dict[bytes, bytes], timeline: bytes) -> TimelineMeta:
    row = rows.get(meta_key(timeline))
    return TimelineMeta.decode(row) if row is not None else TimelineMeta()


def _is_durable(rows: dict[bytes, bytes], message: Accepted | Promise, chosen: Entry | None) -> bool:
    """Return whether a disk holds what the message claims, or something that has replaced it.

    A value that was fetched because it is chosen may be stored with the lower ballot at which it was chosen: no other
    value can win any more, so the vote of the higher ballot is not needed.
    """
    timeline, entry, ballot = message.timeline, message.entry, message.ballot
    meta = _meta(rows, timeline)
    if meta.chosen >= entry or log_key(timeline, entry + 1) in rows:
        return True
    encoded = rows.get(log_key(timeline, entry))
    if encoded is not None:
        record = decode_record(encoded)
        if record.ballot > ballot or (record.ballot == ballot and (record.vote or isinstance(message, Promise))):
            return True
        if chosen is not None and (tuple(record.request_ids), record.origin) == (chosen.request_ids, chosen.origin):
            return True
    return isinstance(message, Promise) and meta.promised_entry == entry and meta.promised >= ballot


def _knows_entry(rows: dict[bytes, bytes], timeline: bytes, entry: int) -> bool:
    if _meta(rows, timeline).chosen >= entry:
        return True
    return log_key(timeline, entry) in rows or log_key(timeline, entry + 1) in rows


def _holds_entry(rows: dict[bytes, bytes], timeline: bytes, entry: int, request_ids: list[bytes]) -> bool:
    """Return whether a disk holds the entry with these requests, or records that it was chosen."""
    encoded = rows.get(log_key(timeline, entry))
    if encoded is not None and list(decode_record(encoded).request_ids) == request_ids:
        return True
    return _meta(rows, timeline).chosen >= entry or log_key(timeline, entry + 1) in rows


def _timeline_of_row(key: bytes) -> bytes:
    table_end = 6 + key[5]
    return key[1 : table_end + 1 + key[table_end]]


def _page_name(timeline: bytes, page: CachedPage) -> str:
    return f"page [{show_key(page.low)}, {show_key(page.high)}) of {show_timeline(timeline)} at version {page.version}"


def _difference(found: dict[bytes, tuple[int, bytes]], wanted: dict[bytes, tuple[int, bytes]]) -> str:
    keys = [key for key in sorted(found.keys() | wanted.keys()) if found.get(key) != wanted.get(key)]
    return "; ".join(f"{show_key(key)}: {found.get(key)} instead of {wanted.get(key)}" for key in keys[:3])
