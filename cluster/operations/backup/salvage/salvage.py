"""Makes a backup from survivors consistent before its manifest is written, and says what it lacks. All of it blocks.

A survivor may lag, and by another amount on each timeline. What a restored cluster could not serve is repaired:

| found | would be | becomes |
|---|---|---|
| a link to a file that is gone | `Corrupt` for its readers, and for the sink | a link without these blocks |
| rows in a block that is new, or whose link was damaged | lost | rows of the storage tier: `unlinked_files.py` |
| a timeline below the version that a link needs | never answered, as no peer has more | raised to that version |
| an owner that only a link knows | the same | a timeline, if a block has its name; else it leaves the link |
| the head of a large value without all its parts | `Corrupt` for each page with it | deleted |

A timeline whose items may differ from those of its version is marked as doubtful: see `new_versions.py`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import groupby

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from ....access.large.manifests import Stage, decode_manifest
from ....base.support.formatting import count, first_of, instant
from ....errors import Corrupt, Unavailable
from ....model.blocks.block import decode_block
from ....model.blocks.link import Link, encode_link
from ....model.keys import (
    bucket_of,
    is_parts_table,
    item_key,
    main_table,
    owner_text,
    parts_timeline,
    split_item_key,
    split_timeline,
    system_timeline,
    timeline_hash,
    timeline_key,
)
from ....model.messages import DELETE, PUT, TimelineState
from ....model.timelines.heads import MANIFEST_TIMESTAMP, MARKER, Head, head_of
from ....nodes.replica.state.rows import ROW_HEAD_BYTES, VERSION_BYTES, encode_row, written_of
from ..archive.format import (
    BackupPart,
    DamagedTimeline,
    Losses,
    LostValue,
    Manifest,
    MissingFile,
    PartTables,
    buckets_in,
    read_timelines,
)
from ..archive.reader import ColdSource, links_of, read_part
from ..archive.table_items import TableItems
from ..archive.target import Target
from .survivors import LoneReplica
from .unlinked_files import UnlinkedFiles

_NAMED = 10  # files or values in a message; the manifest has all
_ROW_BYTES = 100  # memory for a row, in addition to its bytes


@dataclass
class Salvage:
    """Repairs the parts of `_manifest`, and replaces it. `_gone`: by cold file, why it is not in the backup."""

    _target: Target
    _manifest: Manifest
    _gone: Mapping[str, str]
    _write_part: Callable[[list[TimelineState]], BackupPart]
    _part_bytes: int

    def __post_init__(self) -> None:
        self._source = ColdSource(self._target, self._manifest, None)
        self._lost_rows: Counter[tuple[str, bytes]] = Counter()  # by file and table
        self._buckets: set[int] = set()  # whose links or versions have to change
        self._raised: dict[bytes, int] = {}
        self._incomplete: set[bytes] = set()  # timelines that may lack items of their version
        self._added: dict[bytes, list[TimelineState]] = {}  # by the timeline that they follow
        self._nameless: dict[int, set[int]] = {}  # hashes of owners, by bucket
        self._with_large_values: set[bytes] = set()  # tables
        self._broken: dict[bytes, list[bytes]] = {}  # keys of heads that are still to be deleted, by timeline
        self._rows_before = 0

    def run(
        self, lone: Sequence[LoneReplica], earlier: Manifest | None, unreadable: Set[bytes], unlinked: UnlinkedFiles
    ) -> Manifest:
        """Return the manifest to write. Raises Corrupt, Unavailable.

        `earlier`: the last ordinary backup. `unreadable`: timelines of which a survivor has left out damaged rows.
        """
        survivors, last_writes_us = {replica.group: replica.node for replica in lone}, self._last_writes(lone)
        if unlinked.windows:
            self._replace_parts(unlinked.added_to(self._states(), self._gone))
        behind = "" if earlier is None or not self._is_behind(earlier) else earlier.name
        self._incomplete.update(unreadable)
        self._buckets.update(map(bucket_of, unreadable))
        with closing(self._source):
            for bucket, of_bucket in groupby(self._states(), lambda state: bucket_of(state.timeline)):
                self._inspect(bucket, of_bucket)
            self._rewrite(self._buckets, self._fit_to_links)
            values = list(self._find_broken_values()) if self._with_large_values else []
        self._rewrite(set(map(bucket_of, self._broken)), self._delete_broken)
        files = [
            MissingFile(file, main_table(table).decode(), rows, self._gone[file])
            for (file, table), rows in sorted(self._lost_rows.items())
        ]
        if not (survivors or files or values):
            return self._manifest
        without_links = map(system_timeline, unlinked.in_doubt & unlinked.windows.keys())
        damaged = [
            DamagedTimeline(bucket, main_table(table).decode(), owner_text(owner) if table else "")
            for bucket, table, owner in map(split_timeline, sorted({*unreadable, *without_links}))
        ]
        losses = Losses(
            survivors, files, values, behind, damaged or UNSET, unlinked.report() or UNSET, last_writes_us or UNSET
        )
        return replace(self._manifest, losses=losses)

    def _states(self) -> Iterator[TimelineState]:
        for part in self._manifest.parts:
            yield from read_part(self._target, part, self._manifest.buckets)

    def _rewrite(self, buckets: Set[int], repair: Callable[[TimelineState], Iterable[TimelineState]]) -> None:
        """Replace the parts that have anything of these buckets."""
        parts = list(self._manifest.parts)
        for at, part in enumerate(parts):
            if buckets and buckets & buckets_in(self._target, part):
                states = read_part(self._target, part, self._manifest.buckets)
                parts[at] = self._write_part([repaired for state in states for repaired in repair(state)])
                self._remove(part)
        self._set_parts(parts)

    def _replace_parts(self, states: Iterable[TimelineState]) -> None:
        """Write all parts anew, with these states."""
        parts, waiting, size = [], [], 0
        for state in states:
            waiting.append(state)
            size += state.nbytes() + _ROW_BYTES * len(state.rows)
            if size >= self._part_bytes:
                parts.append(self._write_part(waiting))
                waiting, size = [], 0
        if waiting:
            parts.append(self._write_part(waiting))
        for part in self._manifest.parts:
            self._remove(part)
        self._set_parts(parts)

    def _remove(self, part: BackupPart) -> None:
        with suppress(Unavailable):  # its files only take space
            self._target.remove(part.timelines.name)
            self._target.remove(part.items.name)

    def _set_parts(self, parts: list[BackupPart]) -> None:
        timelines, items = sum(part.timeline_count for part in parts), sum(part.item_count for part in parts)
        self._manifest = replace(self._manifest, parts=parts, timelines=timelines, items=items)

    def _last_writes(self, lone: Sequence[LoneReplica]) -> dict[int, int]:
        """Return by storage group when the last row of its survivor was written. Links count: rows may have sunk."""
        last_us: dict[int, int] = {}
        for part in self._manifest.parts if lone else ():
            files = self._target.read(part.timelines), self._target.read(part.items)
            items = PartTables.decode(*files, part.items.name).items
            for replica in lone:
                written = items["written"].to_numpy()[replica.buckets[items["bucket"].to_numpy()]]
                if len(written):
                    last_us[replica.group] = max(last_us.get(replica.group, 0), int(written.max()))
        return last_us

    def _is_behind(self, earlier: Manifest) -> bool:
        """Return whether another backup has more writes of some bucket: then a survivor has lagged since before it."""
        surplus = np.zeros(self._manifest.buckets, object)  # sums of versions that have jumped exceed 64 bits
        for manifest, sign in ((earlier, 1), (self._manifest, -1)):
            for part in manifest.parts:
                with suppress(Corrupt):
                    found = read_timelines(self._target.read(part.timelines), part.timelines.name)
                    versions = found["version"].to_numpy() * (found["before"].to_numpy() == 0)
                    np.add.at(surplus, found["bucket"].to_numpy(), (sign * versions).astype(object))
        return bool((surplus > 0).any())

    # ------------------------------------------------------------ links

    def _inspect(self, bucket: int, states: Iterable[TimelineState]) -> None:
        """Compare the links of a bucket with the cold files and with its timelines."""
        links: list[Link] = []
        held: dict[int, tuple[bytes, int]] = {}  # key and version, by the owner's hash, in the order of the keys
        for state in states:
            _, table, owner = split_timeline(state.timeline)
            held[timeline_hash(table, owner)] = state.timeline, state.version
            links += links_of(state)
            if is_parts_table(table) or any(row.startswith(MARKER, ROW_HEAD_BYTES) for row in state.rows):
                self._with_large_values.add(main_table(table))
        self._with_large_values.update(main_table(link.table) for link in links if is_parts_table(link.table))
        for link in links:
            for block in link.blocks:
                if block.file in self._gone:
                    self._lost_rows[block.file, link.table] += block.rows
                    self._buckets.add(bucket)
                    self._incomplete.update(held[owner][0] for owner in link.owner_hashes().tolist() if owner in held)
        links = [kept for link in links if (kept := self._without_gone(link))]
        needed = _needed_versions(links)
        raised = {key: needed[owner] for owner, (key, version) in held.items() if needed.get(owner, 0) > version}
        unknown = needed.keys() - held.keys()
        if raised or unknown:
            self._buckets.add(bucket)
            self._raised |= raised
            named, keys = self._names_in_blocks(links, unknown), [key for key, _ in held.values()]
            self._nameless[bucket] = unknown - set(named.values())
            for key, owner_hash in sorted(named.items()):
                state = TimelineState(key, needed[owner_hash], 0, [], 0, False, [], [], is_doubtful=True)
                self._added.setdefault(keys[bisect_left(keys, key) - 1], []).append(state)

    def _without_gone(self, link: Link) -> Link | None:
        """Return None if all blocks are gone. If some are, it evicts nothing: the survivor may have their rows."""
        blocks = [block for block in link.blocks if block.file not in self._gone]
        if len(blocks) == len(link.blocks):
            return link
        carried = [replace(rule, event_before=link.window_start) for rule in link.carried]
        kept = replace(link, blocks=blocks, rows=sum(block.rows for block in blocks), carried=carried)
        return replace(kept, event_before=link.window_start) if blocks else None

    def _names_in_blocks(self, links: list[Link], hashes: Set[int]) -> dict[bytes, int]:
        """Return those of the hashes whose owners have rows in blocks, by the keys of their timelines."""
        found = {}
        for link in links:
            for block in () if hashes.isdisjoint(link.owner_hashes().tolist()) else link.blocks:
                for owner in set(decode_block(self._source.checked_block(block), link.format).all_rows().owners):
                    if (owner_hash := timeline_hash(link.table, owner)) in hashes:
                        found[timeline_key(link.table, owner, self._manifest.buckets)] = owner_hash
        return found

    def _fit_to_links(self, state: TimelineState) -> Iterator[TimelineState]:
        if links := {link.key: link for link in links_of(state)}:
            for at, name in enumerate(state.row_keys):
                if link := links.get(name[:-VERSION_BYTES]):
                    state.rows[at] = self._repaired_row(link, state.rows[at])
        if version := self._raised.get(state.timeline):
            state.version, state.request_ids = version, []  # a log has no gaps
        if version or state.timeline in self._incomplete:
            _doubt(state)
        yield state
        if not state.more:
            yield from self._added.get(state.timeline, ())

    def _repaired_row(self, link: Link, row: bytes) -> bytes:
        repaired = self._without_gone(link)
        if repaired is not None and (nameless := self._nameless.get(link.bucket)):
            repaired = repaired.excluding(nameless)
        if repaired is link:
            return row
        if repaired is None or not repaired.owners:
            return encode_row(written_of(row), DELETE, b"")
        return encode_row(written_of(row), PUT, encode_link(repaired))

    # ------------------------------------------------------------ large values

    def _find_broken_values(self) -> Iterator[LostValue]:
        with closing(TableItems(self._target, self._manifest, self._source, self._with_large_values, None)) as items:
            while timelines := items.next_timelines():
                for timeline in timelines:
                    for key, value in items.items(timeline):
                        if (head := head_of(value)) and not _is_whole(items, timeline, head):
                            self._broken.setdefault(timeline, []).append(key)
                            _, table, owner = split_timeline(timeline)
                            yield LostValue(table.decode(), owner_text(owner), split_item_key(key)[0])

    def _delete_broken(self, state: TimelineState) -> Iterator[TimelineState]:
        """Add an entry with tombstones, each in the installment where it belongs: the heads may be in blocks."""
        if (keys := self._broken.get(state.timeline)) is not None:  # the greatest first
            state.version, state.request_ids = state.version + 1, []
            _doubt(state)
            rows = {name[:-VERSION_BYTES]: (name, row) for name, row in zip(state.row_keys, state.rows, strict=True)}
            tombstone = encode_row(self._manifest.ended_us, DELETE, b"")
            while keys and (not state.more or keys[-1] <= max(state.row_keys[-1:], default=b"")):
                key = keys.pop()
                rows[key] = key + state.version.to_bytes(VERSION_BYTES, "big"), tombstone
            ordered = sorted(rows.values())
            state.row_keys, state.rows = [name for name, _ in ordered], [row for _, row in ordered]
            state.before = self._rows_before if state.before else 0
            self._rows_before = state.after
        yield state


def _doubt(state: TimelineState) -> None:
    """Record that the cluster has had other items at a state's version, and that no later backup may reuse it."""
    state.is_doubtful, state.fingerprint = True, b""


def _needed_versions(links: list[Link]) -> dict[int, int]:
    """Return the greatest `Link.needed_version` of each owner that has one."""
    needed: dict[int, int] = {}
    for link in links:
        pairs = list(link.later)
        for owners, versions in [(link.owners, link.versions), *((one.owners, one.versions) for one in link.carried)]:
            pairs += zip(memoryview(owners).cast("Q"), memoryview(versions).cast("q"), strict=True)
        for owner, version in pairs:
            if version > needed.get(owner, 0):
                needed[owner] = version
    return needed


def _is_whole(items: TableItems, timeline: bytes, head: Head) -> bool:
    """Return whether a value has its parts, and keeps them: the collector removes those of an unsealed upload."""
    try:
        items.large_value(timeline, head)
    except Corrupt:
        return False
    key = item_key(MANIFEST_TIMESTAMP, head.upload)
    uploads = [decode_manifest(value) for _, value in items.items(parts_timeline(timeline), key, key)]
    return all(upload.stage not in (Stage.OPEN, Stage.ABANDONED) for upload in uploads)


def describe_losses(manifest: Manifest) -> list[str]:
    """Return what an operator has to know of a backup from survivors, a line for each fact; nothing for others."""
    if not isinstance(losses := manifest.losses, Losses):
        return []
    lines = [
        f"storage group {group} was read from {node} alone, and may lack its last writes and deletions: the backup is "
        "not of one instant"
        for group, node in losses.survivors.items()
    ]
    if losses.behind:
        lines.append(f"a survivor has lagged for long: the earlier backup {losses.behind} has writes that it lacks")
    lines += [
        f"cold file {one.file} is missing, with {count(one.rows, 'row')} of table {one.table!r}: {one.reason}"
        for one in losses.cold_files[:_NAMED]
    ]
    if used := [file for file in losses.unlinked_files or [] if file.rows]:
        names = first_of([file.file for file in used[:_NAMED]], len(used))
        lines.append(
            f"took {count(sum(file.rows for file in used), 'row')} that a survivor lacks, of missing files too, from "
            f"{count(len(used), 'cold file')} for which its links are outdated or lost: {names}"
        )
    unused = [file for file in losses.unlinked_files or [] if file.problem]
    lines += [f"keep cold file {file.file}, which may have missing items: {file.problem}" for file in unused[:_NAMED]]
    if len(unused) > _NAMED:
        lines.append(f"{len(unused):,} cold files are to be kept in all: see `losses` in {manifest.name}/manifest.json")
    lines += [
        f"the large value of {one.owner} at {one.timestamp} in table {one.table!r} lacks parts, and is left out"
        for one in losses.large_values[:_NAMED]
    ]
    if max(len(losses.cold_files), len(losses.large_values)) > _NAMED:
        lines.append(
            f"{count(len(losses.cold_files), 'cold file')} and {count(len(losses.large_values), 'large value')} are "
            f"missing in all: see `losses` in {manifest.name}/manifest.json"
        )
    unreadable = losses.unreadable or []
    for damaged in unreadable[:_NAMED]:
        what = f"{damaged.owner} in table {damaged.table!r}" if damaged.table else f"bucket {damaged.bucket}"
        lines.append(f"the survivor can't read all of {what}: items may be missing or outdated, and deleted ones back")
    if len(unreadable) > _NAMED:
        lines.append(f"{len(unreadable):,} timelines are damaged in all: see `losses` in {manifest.name}/manifest.json")
    if unreadable:
        lines.append(
            "keep the old data folders, and repeat recent deletions after the restore: the table files in a survivor's "
            "folder `damaged` may have intact items that this backup lacks"
        )
    lines += [
        f"the last write that {losses.survivors[group]} has is of {instant(last_us)}: if applications wrote after "
        "that, it has lagged since then"
        for group, last_us in (losses.last_writes_us or {}).items()
    ]
    return lines
