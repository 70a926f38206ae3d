"""Reads live blocks for readers outside of the nodes: from their object store or a local copy, else from the nodes.

`BlockSource` is called from threads (Arrow's, or a Ray task's), while the store's calls run on an event loop. A copy on
this machine is read directly, without the loop: one positioned read, and the CRC is checked as always. Damaged or
missing blocks are requested from the cold nodes one after the other, first from the one with the damaged copy, which
thereby detects the damage.

Blocks in an object store are read in ranges, each with one request: directly if this process can (`direct_reads.py`),
else by a cold node. Each block of a range is verified, and those that fail are requested singly, as above.

A file that is on no cold node was replaced by a later generation, unless the links still refer to it. So they are read
again before an error reports which.
"""

from __future__ import annotations

import os
import threading
from collections import OrderedDict
from collections.abc import Sequence

from ...base.support.backoff import pause_before_s
from ...errors import Corrupt, InvalidRequest, Unavailable
from ...infra.object_stores.cloud import open_store
from ...infra.object_stores.store import STORE_REASON, file_key
from ...infra.scripting.drive import drive
from ...infra.scripting.effects import Call, CallFailed, Script, Sleep, reason_of
from ...infra.scripting.replicas import Query, Timeouts, ask_any
from ...infra.scripting.view import View
from ...infra.transports.base import Transport
from ...infra.transports.connection import host_id
from ...model.blocks.block import checksum
from ...model.messages import AskFilePaths, BlockBytes, BlockRead, Failure, FilePaths, FilePiece, FileRead
from ...model.placement.cold_placement import ObjectPrefix
from .access import RunOnLoop
from .direct_reads import DirectReads, OpenStore
from .live_blocks import LiveBlock, ranges_of
from .overlays import OverlaySettings, read_overlays

MAX_PARALLEL_READS = 4  # per fragment, from the cold nodes
_CALL_TIMEOUT_S = 10.0
_RANGE_TIMEOUT_S = 30.0
_ATTEMPTS = 3
_BACK_OFF_S = 0.1
_MISSING = "missing"  # `reason` of a cold node's Corrupt: the file does not exist there
_MAX_LOCATED_FILES = 10_000  # files with a cached location

_LocalCopy = tuple[str, str]  # node, path


class BlockSource:
    """Reads live blocks of one table, from any number of threads."""

    def __init__(
        self,
        view: View,
        transport: Transport,
        run: RunOnLoop,
        table: bytes,
        *,
        host: str = "",
        opener: OpenStore = open_store,
    ) -> None:
        """`run`: runs a coroutine on the loop of `view` and `transport`, and waits for its result. `host`: identity of
        this machine, "" to determine it. `opener`: of object stores."""
        self._view = view
        self._transport = transport
        self._run = run
        self._table = table
        self._host = host or host_id()
        self._lock = threading.Lock()
        self._copies: OrderedDict[str, list[_LocalCopy]] = OrderedDict()
        self._opener = opener
        self._direct: dict[ObjectPrefix, DirectReads] = {}
        self.read_in_place = 0
        self.read_from_nodes = 0

    def read(self, blocks: Sequence[LiveBlock]) -> list[bytes]:
        """Return the verified bytes of the blocks. Raises Unavailable, Corrupt."""
        routing = self._view.routing
        on_disks: list[int] = []
        objects: dict[tuple[ObjectPrefix, str], list[tuple[int, int, int]]] = {}
        for at, block in enumerate(blocks):
            group = routing.cold_group_with(block.bucket, block.cold_group)
            if prefix := routing.topology.prefix_of(group):
                objects.setdefault((prefix, file_key(group, block.file)), []).append((block.offset, block.length, at))
            else:
                on_disks.append(at)
        files = {blocks[at].file: blocks[at] for at in on_disks}
        unknown = [block for file, block in files.items() if file not in self._copies]
        if unknown:
            self._remember(self._run(drive(self._find_local_copies(unknown), self._transport)))
        found: list[bytes | None] = [None] * len(blocks)
        damaged: dict[int, str] = {}
        for at in on_disks:
            found[at], damaged[at] = self._read_in_place(blocks[at])
        relayed = 0
        for (prefix, key), places in objects.items():
            for part in ranges_of(places, OverlaySettings().range_bytes):
                read, is_direct = self._read_range(prefix, key, [blocks[at] for at in part])
                for at, data in zip(part, read, strict=True):
                    found[at] = data
                    relayed += data is not None and not is_direct
        wanted = [at for at, data in enumerate(found) if data is None]
        for start in range(0, len(wanted), MAX_PARALLEL_READS):
            part = wanted[start : start + MAX_PARALLEL_READS]
            script = self._fetch([blocks[at] for at in part], [damaged.get(at, "") for at in part])
            for at, data in zip(part, self._run(drive(script, self._transport)), strict=True):
                found[at] = data
        with self._lock:
            self.read_in_place += len(blocks) - len(wanted) - relayed
            self.read_from_nodes += len(wanted) + relayed
        return [data for data in found if data is not None]

    # ------------------------------------------------------------ ranges of objects

    def _read_range(self, prefix: ObjectPrefix, key: str, blocks: list[LiveBlock]) -> tuple[list[bytes | None], bool]:
        """Read blocks of one object, by offset. Return each, None if that failed, and whether the read was direct."""
        start = blocks[0].offset
        length = blocks[-1].offset + blocks[-1].length - start
        with self._lock:
            if prefix not in self._direct:
                self._direct[prefix] = DirectReads(prefix, self._opener)
        direct = self._run(self._direct[prefix].get(key, start, length))
        data = self._run(drive(self._fetch_range(blocks[0], length), self._transport)) if direct is None else direct
        parts = [(block, data[block.offset - start : block.offset - start + block.length]) for block in blocks]
        return [part if checksum(part) == block.crc else None for block, part in parts], direct is not None

    def _fetch_range(self, first: LiveBlock, length: int) -> Script[bytes]:
        """Have a cold node read a range that begins with this block. Return b"" if none can."""
        view = self._view
        nodes = view.suspicion.last(view.routing.cold_order(first.bucket, first.window_start, first.cold_group))
        query = Query(FileRead(first.file, first.offset, length), FilePiece, Timeouts(_RANGE_TIMEOUT_S))
        try:
            return (yield from ask_any(view, nodes, query)).data
        except (Unavailable, InvalidRequest):
            return b""

    # ------------------------------------------------------------ local copies

    def _find_local_copies(self, blocks: Sequence[LiveBlock]) -> Script[dict[str, list[_LocalCopy]]]:
        """Find the paths on this machine for the files of these blocks."""
        found: dict[str, list[_LocalCopy]] = {block.file: [] for block in blocks}
        files: dict[str, list[str]] = {}
        for block in blocks:
            for node in self._view.routing.cold_order(block.bucket, block.window_start, block.cold_group):
                address = self._view.routing.topology.addresses.get(node)
                if address is None or address.host == self._host:
                    files.setdefault(node, []).append(block.file)
        if files:
            answers = yield [Call(node, AskFilePaths(names), _CALL_TIMEOUT_S) for node, names in files.items()]
            for (node, names), answer in zip(files.items(), answers, strict=True):
                if isinstance(answer, FilePaths) and answer.host == self._host and len(answer.paths) == len(names):
                    for file, path in zip(names, answer.paths, strict=True):
                        if path:
                            found[file].append((node, path))
        return found

    def _remember(self, places: dict[str, list[_LocalCopy]]) -> None:
        with self._lock:
            self._copies.update(places)
            while len(self._copies) > _MAX_LOCATED_FILES:
                self._copies.popitem(last=False)

    def _read_in_place(self, block: LiveBlock) -> tuple[bytes | None, str]:
        """Read the block from a local copy. Return its bytes or None, and the node with a damaged copy, or ""."""
        damaged = ""
        for node, path in self._copies.get(block.file, []):
            try:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                try:
                    data = os.pread(descriptor, block.length, block.offset)
                finally:
                    os.close(descriptor)
            except OSError:
                continue  # no permission, a failing disk, or a removed file: ask the node
            if len(data) == block.length and checksum(data) == block.crc:
                return data, damaged
            damaged = damaged or node
        return None, damaged

    # ------------------------------------------------------------ from the cold nodes

    def _fetch(self, blocks: Sequence[LiveBlock], first: Sequence[str]) -> Script[list[bytes]]:
        """Read blocks in parallel from any nodes with intact copies. `first`: nodes to try first, or ""."""
        view = self._view
        orders = []
        for block, node in zip(blocks, first, strict=True):
            order = view.suspicion.last(view.routing.cold_order(block.bucket, block.window_start, block.cold_group))
            orders.append(sorted(order, key=lambda name, node=node: name != node))  # type: ignore[misc]
        found: list[bytes | None] = [None] * len(blocks)
        for attempt in range(_ATTEMPTS):
            if attempt:
                yield Sleep(pause_before_s(attempt, _BACK_OFF_S))
            reasons: list[list[Failure | CallFailed]] = [[] for _ in blocks]
            for turn in range(max(map(len, orders))):
                open_ones = [at for at, data in enumerate(found) if data is None and turn < len(orders[at])]
                calls = []
                for at in open_ones:
                    block = blocks[at]
                    query = BlockRead(block.file, block.offset, block.length, block.crc)
                    calls.append(Call(orders[at][turn], query, _CALL_TIMEOUT_S))
                answers = (yield calls) if calls else []
                for at, answer in zip(open_ones, answers, strict=True):
                    block, node = blocks[at], orders[at][turn]
                    if isinstance(answer, BlockBytes) and not answer.part and checksum(answer.data) == block.crc:
                        found[at] = answer.data
                        view.trust(node)
                    elif isinstance(answer, CallFailed):
                        view.suspect(node)
                        reasons[at].append(answer)
                    elif isinstance(answer, Failure):
                        reasons[at].append(answer)
                    else:
                        reasons[at].append(Failure(Corrupt.__name__, f"{node} sent wrong bytes"))
            for at, data in enumerate(found):
                if data is None and all(_is_corrupt(reason) for reason in reasons[at]):
                    yield from self._give_up(blocks[at], reasons[at])
            if all(data is not None for data in found):
                return [data for data in found if data is not None]
        at = found.index(None)
        block, routing = blocks[at], view.routing
        if routing.cold_group_with(block.bucket, block.cold_group) not in routing.topology.all_cold_groups:
            yield from self._check_linked(block)  # its group was removed after a move
        why = "; ".join(dict.fromkeys(reason_of(reason) for reason in reasons[at]))
        of_store = [one for one in reasons[at] if isinstance(one, Failure) and one.fields.get("reason") == STORE_REASON]
        fields = of_store[0].fields if of_store else {}
        raise Unavailable(f"no cold node returned the block of {block.file} at {block.offset}: {why}", **fields)

    def _check_linked(self, block: LiveBlock) -> Script[None]:
        """Raises Unavailable if no link refers to the block's file any more."""
        (facts,) = yield from read_overlays(self._view, self._table, [block.bucket], OverlaySettings())
        if block.file not in {known.file for link in facts.links for known in link.blocks}:
            raise Unavailable(
                f"{block.file} was replaced after this dataset was created, and then removed: create it again",
                reason="replaced",
            )

    def _give_up(self, block: LiveBlock, reasons: Sequence[Failure | CallFailed]) -> Script[None]:
        """Raise the error for a block of which no copy can be read."""
        if all(isinstance(reason, Failure) and reason.fields.get("reason") == _MISSING for reason in reasons):
            yield from self._check_linked(block)
        raise Corrupt(
            f"the block of {block.file} at {block.offset} ({block.length} bytes) is damaged on every replica "
            f"({'; '.join(reason_of(reason) for reason in reasons)})",
            file=block.file,
            offset=block.offset,
        )


def _is_corrupt(reason: Failure | CallFailed) -> bool:
    return isinstance(reason, Failure) and reason.kind == Corrupt.__name__
