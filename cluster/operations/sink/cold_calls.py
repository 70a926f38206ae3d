"""The sink's calls to cold nodes: read blocks, choose disks, copy files. *Pure* (scripts)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, islice

import msgspec
import xxhash

from ... import errors
from ...base.support.backoff import pause_before_s
from ...errors import Corrupt, TimeTierError, Unavailable, VersionConflict
from ...infra.scripting.effects import Call, CallFailed, Script, Sleep, reason_of, side_by_side
from ...infra.scripting.health.slow_nodes import FACTOR, MARGINS_S
from ...infra.scripting.replicas import Query, call_each
from ...infra.scripting.view import View
from ...model.blocks.block import checksum, verify
from ...model.blocks.link import Block, Link
from ...model.messages import (
    DISK_LEAVES,
    DISK_SERVES,
    AskDisks,
    BlockBytes,
    BlockRead,
    Disks,
    Failure,
    FileWrite,
    FileWritten,
    unpack_i64,
)
from .object_calls import ask_store, attempts_of, give_up, node_for, patient_call, tokens_for
from .run import SinkRun
from .run_record import Fenced
from .settings import SinkSettings

STORE_BLOCKS_AT_ONCE = 32
_BLOCKS_AT_ONCE = 8
_NEAR_MOST_FREE = 0.95  # disks with at least this share of the most free space share the files


def fetch_blocks(
    run: SinkRun, link: Link, following: Iterable[Link] = (), *, singly: bool = False
) -> Script[list[bytes]]:
    """Return all blocks of a link, encoded, from cold replicas that have them intact. Raises Unavailable, Corrupt.

    `following`: the links whose blocks are needed next. `singly`: read from disks one block at a time.
    """
    view, settings = run.view, run.settings
    if run.url_of(_group_of(run, link)):
        return (yield from _fetch_from_store(run, link, following))
    found: list[bytes] = []
    if singly:
        for block in link.blocks:
            found.append((yield from _fetch_block(view, link, block, settings)))
        return found
    node = min(view.routing.cold_order(link.bucket, link.window_start, link.cold_group), key=view.is_suspect)
    for start in range(0, len(link.blocks), _BLOCKS_AT_ONCE):
        part = link.blocks[start : start + _BLOCKS_AT_ONCE]
        calls = [Call(node, BlockRead(b.file, b.offset, b.length, b.crc), settings.call_timeout_s) for b in part]
        for block, answer in zip(part, (yield calls), strict=True):
            is_good = isinstance(answer, BlockBytes) and checksum(answer.data) == block.crc
            found.append(answer.data if is_good else (yield from _fetch_block(view, link, block, settings)))
    return found


def _group_of(run: SinkRun, link: Link) -> int:
    return run.view.routing.cold_group_with(link.bucket, link.cold_group)


def _fetch_from_store(run: SinkRun, link: Link, following: Iterable[Link]) -> Script[list[bytes]]:
    """Ask for many blocks together, also of the following links: the node reads neighbours with one request."""
    group, answers = _group_of(run, link), run.stores.blocks
    later = (block for other in following if _group_of(run, other) == group for block in other.blocks)
    found: list[bytes] = []
    for at, block in enumerate(link.blocks):
        if (block.file, block.offset) not in answers:
            part = islice(chain(link.blocks[at:], later), STORE_BLOCKS_AT_ONCE)
            reads = [BlockRead(b.file, b.offset, b.length, b.crc) for b in part]
            answers.clear()
            places = [(read.file, read.offset) for read in reads]
            answers.update(zip(places, (yield from ask_store(run, group, reads, BlockBytes)), strict=True))
        answer = answers.pop((block.file, block.offset))
        if answer is None:
            raise give_up(run, group)
        if not isinstance(answer, BlockBytes):
            raise Corrupt(f"no good copy of the block at {block.offset} of {block.file} ({reason_of(answer)})")
        found.append(answer.data)
    return found


def _fetch_block(view: View, link: Link, block: Block, settings: SinkSettings) -> Script[bytes]:
    message = BlockRead(block.file, block.offset, block.length, block.crc)
    reasons: list[str] = []
    damaged = 0
    nodes = view.routing.cold_order(link.bucket, link.window_start, link.cold_group)
    for node in sorted(nodes, key=view.is_suspect):
        (answer,) = yield [Call(node, message, settings.call_timeout_s)]
        if isinstance(answer, BlockBytes):
            try:
                verify(answer.data, block.crc)
                return answer.data
            except Corrupt as error:
                answer = Failure("Corrupt", error.message)
        damaged += isinstance(answer, Failure) and answer.kind == "Corrupt"
        if isinstance(answer, CallFailed):
            view.suspect(node)
        reasons.append(f"{node}: {reason_of(answer)}")
    kind = Corrupt if damaged == len(nodes) else Unavailable
    raise kind(f"no good copy of the block at {block.offset} of {block.file} ({'; '.join(reasons)})")


def find_unfit_groups(run: SinkRun) -> Script[None]:
    """Set `run.unfit` and `run.silent`, and report these groups. With only one cold group there is nothing to gain."""
    groups = run.cold_groups if len(run.view.routing.topology.used_cold_groups) > 1 else []
    for attempt in range(run.settings.attempts):
        if not groups:
            break
        if attempt:
            yield Sleep(pause_before_s(attempt, run.settings.back_off_s))
        nodes = [node for group in groups for node in run.cold_nodes(group)]
        by_node = yield from call_each(nodes, AskDisks(), run.settings.timeouts)
        by_group = {group: {node: by_node[node] for node in run.cold_nodes(group)} for group in groups}
        run.unfit = {group: why for group, its in by_group.items() if (why := _why_unfit(its, bool(run.url_of(group))))}
        run.silent = {one for one in run.unfit if all(isinstance(its, CallFailed) for its in by_group[one].values())}
        groups = list(run.unfit)
    for group, why in run.unfit.items():
        run.report.add_error(f"cold group {group} takes no files, so its items do not sink: {why}")


def _why_unfit(answers: Mapping[str, object], is_in_store: bool) -> str:
    """Return why a group with these responses to `AskDisks` can't take a file, "" if it can."""
    silent = [f"{node}: {reason_of(answer)}" for node, answer in answers.items() if isinstance(answer, CallFailed)]
    if is_in_store:  # any node will do
        return silent[0] if len(silent) == len(answers) else ""
    states = [answer.states for answer in answers.values() if isinstance(answer, Disks)]
    usable = [{disk for disk, state in enumerate(its) if state in (DISK_SERVES, DISK_LEAVES)} for its in states]
    if silent or not usable:
        return next(iter(silent), "")
    return "" if set.intersection(*usable) else "no disk serves on all its nodes"


def choose_disk(nodes: Sequence[str], file: str, size: int, settings: SinkSettings) -> Script[int]:
    """Return the ordinal of the disk for a file of `size` bytes: one that serves on all `nodes`, with most free space.

    The free space of an ordinal is the minimum over the nodes. Ordinals with nearly as much share the files by name, so
    that equal disks are loaded equally. One that is slow on a node is used only if no other has room. Raises
    Unavailable, which names each node and what is wrong with its disks.
    """
    query = Query(AskDisks(), Disks, settings.timeouts, lambda one: len(one.free) == 8 * len(one.states))
    for attempt in range(settings.attempts):
        if attempt:
            yield Sleep(pause_before_s(attempt, settings.back_off_s))
        answers, failed = yield from query.ask_all(nodes)
        if not any(DISK_LEAVES in answer.states for answer in answers.values()):
            break  # else nodes that have just been added may not know yet that they get files
    if failed:
        node, reason = next(iter(failed.items()))
        raise Unavailable(f"{node} does not report the state of its disks: {reason}")
    room: dict[int, int] = {}
    wrong: list[str] = []
    for at, (node, answer) in enumerate(answers.items()):
        free = unpack_i64(answer.free)
        reasons = [*answer.reasons, *[""] * len(free)]
        serving = {disk: free[disk] for disk, state in enumerate(answer.states) if state == DISK_SERVES}
        wrong += [f"{node} disk-{disk}: {reasons[disk]}" for disk in range(len(free)) if disk not in serving]
        room = serving if not at else {disk: min(room[disk], serving[disk]) for disk in room if disk in serving}
    if not room:
        raise Unavailable(f"no disk serves on all of {', '.join(nodes)} ({'; '.join(wrong) or 'they have none'})")
    most = max(room.values())
    if most < size:
        least = f"the most free space is {most >> 20} MiB" + (f"; {'; '.join(wrong)}" if wrong else "")
        raise Unavailable(f"no disk has {size >> 20} MiB free for {file} on all of {', '.join(nodes)} ({least})")
    slow = _slow_disks(answers.values())
    room = {disk: free for disk, free in room.items() if free >= size and disk not in slow} or room
    fit = sorted(disk for disk, free in room.items() if free >= _NEAR_MOST_FREE * max(room.values()))
    return fit[xxhash.xxh3_64_intdigest(file.encode()) % len(fit)]


def _slow_disks(answers: Iterable[Disks]) -> set[int]:
    """Return the ordinals whose disk is much slower on one node than on all others, which get the same writes."""
    slow = set()
    for disk, delays_us in enumerate(zip(*(unpack_i64(answer.delays_us) for answer in answers), strict=False)):
        *others, most = sorted(delays_us)
        if others and most > FACTOR * others[-1] + MARGINS_S["cold"] * 1e6:
            slow.add(disk)
    return slow


def are_leaving(nodes: Sequence[str], settings: SinkSettings) -> Script[bool]:
    """Return whether all these nodes know that their group is to be removed, and so accept no new file."""
    answers, failed = yield from Query(AskDisks(), Disks, settings.timeouts).ask_all(nodes)
    return not failed and all(set(answer.states) == {DISK_LEAVES} for answer in answers.values())


def copy_to_node(
    node: str, file: str, disk: int, data: bytes, crc: int, epoch: int, settings: SinkSettings
) -> Script[None]:
    """Write a file to a cold node. Returns when the node has it on disk, verified.

    Raises VersionConflict if a run with a later epoch has been at this node, else Unavailable or the node's reason for
    rejecting the file.
    """

    def call(piece: FileWrite) -> Call:
        # The last response comes after an fsync of the whole file.
        return Call(node, piece, settings.call_timeout_s * (3 if piece.last else 1))

    error: TimeTierError = Unavailable(f"{node}: not tried")
    for attempt in range(settings.attempts):
        if attempt:
            yield Sleep(pause_before_s(attempt, settings.back_off_s))
        try:
            yield from _copy(call, file, disk, data, crc, epoch, settings)
            return
        except VersionConflict:
            raise
        except TimeTierError as failed:
            error = failed
    raise error


def copy_to_store(run: SinkRun, group: int, files: Mapping[str, bytes]) -> Script[None]:
    """Write a few files to an object store, side by side. Returns when a node has read them back.

    Raises Fenced, Unavailable.
    """
    tokens = yield from tokens_for(run, group)
    if not tokens:
        raise give_up(run, group)
    left, reasons = list(files), list[str]()
    for attempt in range(attempts_of(run)):
        node = yield from node_for(run, group, attempt)
        yield from run.epoch.check()
        failures = yield from side_by_side([_put(run, node, tokens, file, files[file]) for file in left])
        reasons += filter(None, failures)
        left = [file for file, failure in zip(left, failures, strict=True) if failure]
        if not left:
            return
    raise give_up(run, group, reasons)


def _put(run: SinkRun, node: str, tokens: list[str], file: str, data: bytes) -> Script[str]:
    """Have a node put a file into the object store. Return why that has failed, "" if it has not. Raises Fenced."""
    may_be_put = False

    def call(piece: FileWrite) -> Call:
        nonlocal may_be_put
        may_be_put = piece.last
        return patient_call(run, node, msgspec.structs.replace(piece, tokens=tokens), len(data) if piece.last else 0)

    try:
        if (yield from _copy(call, file, 0, data, checksum(data), run.epoch.number, run.settings)):
            run.stores.doubt_us = run.time_us()
    except VersionConflict as conflict:
        raise Fenced(f"fenced: {conflict.message}") from None
    except TimeTierError as error:
        if may_be_put:
            run.stores.doubt_us = run.time_us()
        return error.message
    return ""


def _copy(
    call_of: Callable[[FileWrite], Call],
    file: str,
    disk: int,
    data: bytes,
    crc: int,
    epoch: int,
    settings: SinkSettings,
) -> Script[bool]:
    """Send a file to a node. Return `FileWritten.in_doubt`."""
    in_doubt = False
    for offset in range(0, len(data), settings.piece_bytes):
        piece = data[offset : offset + settings.piece_bytes]
        last = offset + len(piece) == len(data)
        call = call_of(FileWrite(file, disk, offset, piece, last, crc, epoch))
        node, (answer,) = call.node, (yield [call])
        if isinstance(answer, Failure):
            kind = getattr(errors, answer.kind, Unavailable)
            raise kind(f"{node}: {answer.message}", **answer.fields)
        if not isinstance(answer, FileWritten):
            raise Unavailable(f"{node}: {reason_of(answer)}")
        if last and (answer.size, answer.crc) != (len(data), crc):
            raise Corrupt(f"{node} has {answer.size} bytes of {file} with checksum {answer.crc:08x}, not {crc:08x}")
        in_doubt = answer.in_doubt
    return in_doubt
