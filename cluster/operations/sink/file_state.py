"""The state of cold files: which exist, and how much of each is live. *Pure* (scripts, see `effects.py`).

Live blocks are those that links name. A file's footer lists the buckets that these links can be in, so only the links
of those buckets are read. A file that no link names is not yet garbage: a run may be about to write its links. Waiting
does not rule that out, since a process may be paused for any time. So each bucket that the file holds blocks of is
*fenced*: an unconditional write to its system timeline. Links are written on condition that the system timeline still
has the version at which their rows were scanned, and a file is complete only after its rows were scanned. So once every
bucket of a complete file is fenced, no further link can ever name it, and what the links show at the fence, or later,
is final.

A file whose footer is damaged on every node may hold blocks of any bucket, so the links of all buckets decide. Else it
could never be removed, and would fail every later run.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ...access.requests.reads_and_writes import WriteRequest, write
from ...errors import TimeTierError, Unavailable
from ...infra.scripting.effects import Call, CallFailed, Script, reason_of
from ...infra.scripting.replicas import Query, Timeouts, call_each
from ...model.blocks.link import FENCE_KEY, Link
from ...model.keys import system_timeline
from ...model.messages import (
    PUT,
    AskDisks,
    DiskList,
    Disks,
    Failure,
    FileDetails,
    FileInfo,
    FileList,
    FileRemove,
    Files,
    Pong,
    unpack_i64,
    unpack_u32,
)
from .object_calls import ask_store, give_up, stop_if_fenced, tokens_for
from .run import SinkRun
from .storage_calls import current_versions, links_since, read_links, strong_links

_WRITES_AT_ONCE = 256
_FILES_AT_ONCE = 16
_BUCKETS_AT_ONCE = 256
_OWN_NAME = re.compile(r".+-[0-9a-f]{8}-[0-9]{5,}\.arrow")
_UNKNOWN_BYTES = 1 << 62  # so that the file never counts as fully linked, and its live blocks are rewritten


@dataclass(slots=True)
class ListedFile:
    """A file as listed by nodes. `age_s`: the lowest age that any node reports."""

    size: int
    age_s: int
    copies: int = 1


@dataclass(slots=True)
class InspectedFile:
    """A file's footer and links. `alive`: bytes of blocks that links name, by bucket.

    Without a footer `size` is 0, `buckets` are all, and `table` is what the links say.
    """

    table: bytes
    size: int
    block_bytes: int
    buckets: list[int]
    alive: dict[int, int] = field(default_factory=dict)

    @property
    def live_bytes(self) -> int:
        """Bytes of the blocks that links name."""
        return sum(self.alive.values())

    @property
    def live_share(self) -> float:
        """Live share of the blocks, not of the file: small files are mostly header and footer, and no rewrite helps."""
        return self.live_bytes / max(1, self.block_bytes)


@dataclass(slots=True)
class LinkedFile:
    """A file that links name. `live_bytes`: of the blocks that they name; `block_bytes`: of all, 0 if unknown."""

    table: bytes
    group: int
    live_bytes: int = 0
    block_bytes: int = 0


def is_own(name: str) -> bool:
    """Return whether a run or a restore may have written a file of this name."""
    return _OWN_NAME.fullmatch(name) is not None


def announce(run: SinkRun, groups: Iterable[int], *, partial: bool = False) -> Script[set[int]]:
    """Announce the run's epoch to cold nodes. Return the groups whose nodes all accepted it.

    No earlier run can write to these groups any more. `partial`: as in `FileRemove`. Groups in an object store
    count without a call: they got the epoch when the run began, and nothing depends on their remembering it.
    """
    accepted: set[int] = set()
    for group in groups:
        if run.url_of(group) and not partial:
            accepted.add(group)
            continue
        if refused := (yield from _refusals(run, group, FileRemove([], run.epoch.number, partial))):
            run.report.add_error(f"cold group {group} may still accept files of an earlier run ({'; '.join(refused)})")
        else:
            accepted.add(group)
    return accepted


def _refusals(run: SinkRun, group: int, message: FileRemove, *, needs_all: bool = True) -> Script[list[str]]:
    """Return which nodes of a group reject a request, or if it `needs_all` are silent, and why. Raises Fenced."""
    found = []
    for node, answer in (yield from call_each(run.cold_nodes(group), message, run.settings.timeouts)).items():
        stop_if_fenced(node, answer)
        if not isinstance(answer, Pong) and (needs_all or not isinstance(answer, CallFailed)):
            found.append(f"{node}: {reason_of(answer)}")
    return found


def list_files(run: SinkRun, group: int, prefix: str = "") -> Script[tuple[dict[str, ListedFile], bool]]:
    """Return the files of a cold group whose names begin with `prefix`, and whether all its nodes responded.

    An object store is listed once, perhaps as it was a while ago, and without objects that are not this cluster's.
    """
    files: dict[str, ListedFile] = {}
    is_complete, in_store = True, bool(run.url_of(group))
    if in_store and not (yield from tokens_for(run, group)):
        return files, run.leaves_to_owner(group)
    for node in run.cold_nodes(group)[: 1 if in_store else None]:
        cursor, more = prefix, True
        while more:
            if in_store:
                (answer,) = yield from ask_store(run, group, [FileList(cursor)], Files)
            else:
                (answer,) = yield [Call(node, FileList(cursor), run.settings.call_timeout_s)]
            if not isinstance(answer, Files):
                if answer is not None:
                    run.report.add_error(f"{node} does not list its files: {reason_of(answer)}")
                is_complete = False
                break
            columns = zip(answer.names, unpack_i64(answer.sizes), unpack_i64(answer.ages_s), strict=True)
            for name, size, age_s in columns:
                if not name.startswith(prefix):
                    break
                known = files.get(name)
                files[name] = (
                    ListedFile(size, age_s)
                    if known is None
                    else ListedFile(max(known.size, size), min(known.age_s, age_s), known.copies + 1)
                )
            last = answer.names[-1] if answer.names else ""
            more = answer.more and last > cursor and last.startswith(prefix)
            cursor = last
    return {name: file for name, file in files.items() if not in_store or is_own(name)}, is_complete


def files_on_disks(run: SinkRun) -> Script[tuple[dict[str, int], list[str]]]:
    """Have all cold nodes remove partial files, and list each disk and object store. Raises Fenced.

    Return the cold files with their groups, and a reason for each node or disk that may hold further files.
    """
    files: dict[str, int] = {}
    unlisted: list[str] = []
    timeouts, message = run.settings.timeouts, FileRemove([], run.epoch.number, partial=True)
    for group in run.cold_groups:
        if run.url_of(group):  # a node that is down has no file, and one that refuses may be making a PUT
            unlisted += yield from _refusals(run, group, message, needs_all=False)
            listed, is_complete = yield from list_files(run, group)
            files.update(dict.fromkeys(listed, group))
            unlisted += [] if is_complete else [give_up(run, group).message]
            continue
        refused = yield from _refusals(run, group, message)
        answers, reasons = yield from Query(AskDisks(), Disks, timeouts).ask_all(run.cold_nodes(group))
        unlisted += refused or [f"{node}: {reason}" for node, reason in reasons.items()]
        for node, answer in answers.items():
            for disk in range(len(answer.states)):
                try:
                    files.update(dict.fromkeys((yield from _files_on(node, disk, timeouts)), group))
                except Unavailable as error:
                    unlisted.append(error.message)
    return files, unlisted


def _files_on(node: str, disk: int, timeouts: Timeouts) -> Script[list[str]]:
    """Return the cold files on a disk. Raises Unavailable unless it serves."""
    names: list[str] = []
    while True:
        cursor = names[-1] if names else ""
        answers, reasons = yield from Query(DiskList(disk, cursor), Files, timeouts).ask_all([node])
        if (answer := answers.get(node)) is None:
            raise Unavailable(f"{node} does not list disk {disk}: {reasons[node]}")
        names += answer.names
        if not answer.more or not answer.names or names[-1] <= cursor:
            return [name for name in names if is_own(name)]


def linked_files(run: SinkRun, *, may_lack: bool = False) -> Script[dict[str, LinkedFile]]:
    """Return the files that the links of the run's buckets name. Raises Unavailable, ProtocolError.

    `may_lack`: leave out the links of absent groups, instead of failing for them.
    """
    if run.lacking and not may_lack:
        raise Unavailable(run.absent[run.lacking[0]])
    named: dict[str, LinkedFile] = {}
    buckets = run.reachable_of(range(run.view.routing.topology.buckets))
    for start in range(0, len(buckets), _BUCKETS_AT_ONCE):
        part = buckets[start : start + _BUCKETS_AT_ONCE]
        links = yield from strong_links(run.view, part, run.settings, owners=False)
        for link in (link for its in links.values() for link in its):
            groups = run.files_of(link)
            for block in link.blocks:
                file = named.setdefault(block.file, LinkedFile(link.table, groups[block.file]))
                file.live_bytes += block.length
                file.block_bytes = max(file.block_bytes, block.file_block_bytes)
    return named


def versioned_links(run: SinkRun, buckets: Sequence[int]) -> Script[dict[int, tuple[int, list[Link]]]]:
    """Return the links of buckets, each with a version of the bucket's system timeline.

    If that version is still the last one, no other link exists. Raises Unavailable, ProtocolError.
    """
    timelines = {system_timeline(bucket): bucket for bucket in buckets}
    found = yield from current_versions(run.view, list(timelines), run.settings)
    versions = {timelines[key]: version for key, version in found.items()}
    links = yield from links_since(run.view, versions, run.settings)
    return {bucket: (versions[bucket], its) for bucket, its in links.items()}


def inspect_files(run: SinkRun, files: Mapping[str, int], *, fenced: bool) -> Script[dict[str, InspectedFile | None]]:
    """Return the live blocks of each file; None for a file that no node has.

    Files that could not be judged are missing. `files`: the cold group of each. `fenced`: whether links that name the
    files may still be in flight, from runs that did not end; with the fence, the result is final for files without live
    blocks.
    """
    found = yield from read_footers(run, files)
    present = {name: file for name, file in found.items() if file is not None}
    buckets = run.present_of(sorted({bucket for file in present.values() for bucket in file.buckets}))
    links = yield from (_fenced_links(run, buckets) if fenced else _links(run, buckets))
    for bucket, its in links.items():
        for link in its:
            for block in link.blocks:
                if block.file in present:
                    named = present[block.file]
                    named.table = named.table or link.table
                    named.alive[bucket] = named.alive.get(bucket, 0) + block.length
    return {name: file for name, file in found.items() if file is None or links.keys() >= set(file.buckets)}


def read_footers(run: SinkRun, files: Mapping[str, int]) -> Script[dict[str, InspectedFile | None]]:
    """Like `inspect_files`, but without reading links."""
    files = {name: group for name, group in files.items() if group not in run.silent}  # each would take a time-out
    found: dict[str, InspectedFile | None] = {}
    for group in sorted(filter(run.url_of, set(files.values()))):
        found |= yield from _footers_in_store(run, group, [name for name in files if files[name] == group])
    names = [name for name, group in files.items() if not run.url_of(group)]
    for start in range(0, len(names), _FILES_AT_ONCE):
        part = names[start : start + _FILES_AT_ONCE]
        firsts = [run.cold_nodes(files[name])[0] for name in part]
        answers = yield [
            Call(node, FileInfo(name), run.settings.call_timeout_s) for node, name in zip(firsts, part, strict=True)
        ]
        for name, answer in zip(part, answers, strict=True):
            file = yield from _footer(run, name, run.cold_nodes(files[name]), answer)
            if isinstance(file, str):
                run.report.add_error(f"{name} is kept: {file}")
            else:
                found[name] = file
    return found


def _footers_in_store(run: SinkRun, group: int, names: Sequence[str]) -> Script[dict[str, InspectedFile | None]]:
    found: dict[str, InspectedFile | None] = {}
    for start in range(0, len(names), _FILES_AT_ONCE):
        part = names[start : start + _FILES_AT_ONCE]
        answers = yield from ask_store(run, group, [FileInfo(name) for name in part], FileDetails)
        for name, answer in zip(part, answers, strict=True):
            file = "" if answer is None else (yield from _footer(run, name, [run.url_of(group)], answer))
            if not isinstance(file, str):
                found[name] = file
            elif file:
                run.report.add_error(f"{name} is kept: {file}")
    return found


def _footer(run: SinkRun, name: str, nodes: Sequence[str], answer: object) -> Script[InspectedFile | str | None]:
    """Return a file's footer from any node that has it; None if all report it missing; else why none was found.

    `answer`: that of the first node.
    """
    reasons, is_final = [], True
    for at, node in enumerate(nodes):
        if at:
            (answer,) = yield [Call(node, FileInfo(name), run.settings.call_timeout_s)]
        if isinstance(answer, FileDetails):
            return InspectedFile(answer.table, answer.size, answer.block_bytes, unpack_u32(answer.buckets))
        damage = answer.fields.get("reason") if isinstance(answer, Failure) and answer.kind == "Corrupt" else None
        is_final &= damage is not None
        if damage != "missing":
            reasons.append(f"{node}: {reason_of(answer)}")
    if reasons and is_final and is_own(name):
        return InspectedFile(b"", 0, _UNKNOWN_BYTES, list(range(run.view.routing.topology.buckets)))
    return "; ".join(reasons) or None


def _links(run: SinkRun, buckets: Sequence[int]) -> Script[dict[int, list[Link]]]:
    """Return links of buckets; those of storage groups that fail are missing."""
    found: dict[int, list[Link]] = {}
    by_group: dict[int, list[int]] = {}
    for bucket in buckets:
        by_group.setdefault(run.view.routing.storage_group_of(bucket), []).append(bucket)
    for its in by_group.values():
        try:
            found |= yield from strong_links(run.view, its, run.settings, owners=False)
        except TimeTierError as error:
            run.report.add_error(error.message)
    return found


def _fenced_links(run: SinkRun, buckets: Sequence[int]) -> Script[dict[int, list[Link]]]:
    """Return links at or after a fence in each bucket; buckets whose links can't be read are missing."""
    fences = yield from _fence(run, buckets)
    try:
        return (yield from links_since(run.view, fences, run.settings, owners=False))
    except TimeTierError:
        found: dict[int, list[Link]] = {}  # one by one, so that only those that fail are missing
    for bucket, version in fences.items():
        try:
            found[bucket] = yield from read_links(run.view, bucket, version, run.settings)
        except TimeTierError as error:
            run.report.add_error(error.message)
    return found


def fence_all(run: SinkRun) -> Script[bool]:
    """Fence its buckets. Return whether that succeeded: then no link of an earlier run can arrive any more."""
    buckets = run.reachable_of(sorted(run.settings.used_buckets or range(run.view.routing.topology.buckets)))
    return len((yield from _fence(run, buckets))) == len(buckets) and not run.lacking


def _fence(run: SinkRun, buckets: Sequence[int]) -> Script[dict[int, int]]:
    """Fence each bucket and return the fence's version; buckets that could not be fenced are missing. Raises Fenced."""
    versions: dict[int, int] = {}
    for start in range(0, len(buckets), _WRITES_AT_ONCE):
        part = buckets[start : start + _WRITES_AT_ONCE]
        value = f"{run.run} {run.epoch.number}".encode()
        requests = [WriteRequest(system_timeline(b), bytes((PUT,)), [FENCE_KEY], [value]) for b in part]
        outcomes = yield from write(run.view, requests, run.settings.write_timeout_s)
        for bucket, outcome in zip(part, outcomes, strict=True):
            if isinstance(outcome, TimeTierError):
                run.report.add_error(f"bucket {bucket} can't be fenced: {outcome.message}")
            else:
                versions[bucket] = outcome
    return versions


def remove_files(run: SinkRun, group: int, names: Collection[str]) -> Script[bool]:
    """Remove files from the nodes of a group. Return whether all nodes did so. Raises Fenced, Unavailable."""
    yield from run.epoch.check()
    if run.url_of(group):
        message = FileRemove(sorted(names), run.epoch.number, tokens=(yield from tokens_for(run, group)))
        return bool(message.tokens) and isinstance((yield from ask_store(run, group, [message], Pong))[0], Pong)
    if kept := (yield from _refusals(run, group, FileRemove(sorted(names), run.epoch.number))):
        run.report.add_error(f"garbage may be left in cold group {group} ({'; '.join(kept)})")
    return not kept
