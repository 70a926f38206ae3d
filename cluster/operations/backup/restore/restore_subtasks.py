"""The subtasks of a restore: some cold files, the states of one storage group, and reading that group back.

A group's states are one subtask, since a replica builds its table files of states that ascend. Each subtask can be
repeated, for nodes compare what they have already. They take states and files only while this restore is under way.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import count
from typing import NamedTuple

from ....errors import Corrupt, ProtocolError
from ....infra.scripting.subtasks import TaskContext
from ....model.keys import bucket_of, is_system
from ....model.messages import AskRestored, Pong, Restore, RestoredBuckets, TimelineState, unpack_i64
from ....model.placement.bucket_set import BucketSet
from ....nodes.replica.queries.chunk_search import has_chunks
from ....nodes.replica.state.saved_receipts import without_popped
from ....nodes.replica.upkeep.restores import DIGEST_BYTES, BucketDigest
from ..archive.cold_files import SMALL_FILE_BYTES, ColdTier, RateLimiter, copy_each, rate_limiter
from ..archive.format import BackupPart, ColdFile, Manifest
from ..archive.reader import ColdSource, read_part
from ..archive.target import Target
from .link_rewriter import LinkRewriter
from .new_versions import OwnVersions
from .restore_calls import Replicas, RestoreSettings, require_under_way
from .state_sender import StateSender

_SLOWEST_ROWS_PER_S = 5_000

BucketContents = tuple[int, int, bytes]
"""Timelines, rows and digest of a bucket."""


class RestoreOrder(NamedTuple):
    """What all subtasks are told.

    `manifest`: without its parts. `restore`: its `restore_name`. `tokens`: see `ColdTier`. `erased`: the timelines of
    owners who were erased since the backup.
    """

    target: Target
    manifest: Manifest
    restore: str
    settings: RestoreSettings
    tokens: dict[int, list[str]]
    erased: frozenset[bytes] = frozenset()

    def limiter(self, context: TaskContext) -> RateLimiter:
        return rate_limiter(self.settings.bytes_per_s, context.view.now, context.rate_fraction)

    def cold_tier(self, context: TaskContext, limiter: RateLimiter) -> ColdTier:
        cold = ColdTier(
            context.view, context.transport, self.settings.calls, limiter, max_wait_s=self.settings.max_wait_s
        )
        cold.tokens = self.tokens
        cold.before_piece = partial(require_under_way, context.view, self.restore)
        cold.restore = self.restore
        return cold


@dataclass(slots=True)
class Restored:
    """What a subtask has sent. The counts are as in `RestoreReport`.

    `parts_of`: by bucket, places among the parts of the subtask. `reading_s`: how long a slow replica may take to read
    the largest bucket back. `with_chunks`: timelines.
    """

    timelines: int = 0
    items: int = 0
    files_written: int = 0
    nbytes: int = 0
    held: dict[int, BucketContents] = field(default_factory=dict)
    parts_of: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    reading_s: float = 0.0
    highest_version: int = 0
    with_chunks: set[bytes] = field(default_factory=set)


async def put_files(order: RestoreOrder, source: ColdSource, context: TaskContext) -> Restored:
    """A subtask: write the files of `source` to their cold nodes. Its progress is the files begun."""
    restored, cold, begun = Restored(), order.cold_tier(context, order.limiter(context)), count()

    async def copy(file: ColdFile) -> None:
        context.progress((next(begun),))
        if await cold.put(file, lambda: source.pieces(file)):
            restored.files_written += 1
            restored.nbytes += file.size

    await copy_each(list(source.files.values()), copy, lambda file: file.size <= SMALL_FILE_BYTES)
    context.progress((len(source.files),))
    return restored


async def send_states(
    order: RestoreOrder, group: int, parts: Sequence[BackupPart], blocks: ColdSource | None, context: TaskContext
) -> Restored:
    """A subtask: send a storage group its states in some parts. Its progress is the parts done.

    `blocks`: where to find them, if the links are to be rewritten.
    """
    return await _GroupRestore(order, group, parts, Restored(), context).copy(blocks)


async def check_replicas(
    order: RestoreOrder, group: int, parts: Sequence[BackupPart], sent: Restored, context: TaskContext
) -> None:
    """A subtask: compare what each replica of a group reads back with what was sent. Raises Corrupt, Unavailable."""
    await _GroupRestore(order, group, parts, sent, context).verify()


class _GroupRestore:
    """The work for one storage group."""

    def __init__(
        self, order: RestoreOrder, group: int, parts: Sequence[BackupPart], sent: Restored, context: TaskContext
    ) -> None:
        self.order = order
        self.group = group
        self.parts = parts
        self.sent = sent
        self.context = context
        self.view = context.view
        self.settings = order.settings
        self.manifest = order.manifest
        self.limiter = order.limiter(context)
        self.nodes = Replicas(context.view, context.transport, order.restore, order.settings)
        self.resending = asyncio.Lock()  # to one replica at a time, which bounds the memory
        owned = BucketSet.of(self.view.routing.buckets_of_storage_group(group), self.manifest.buckets)
        self.only = owned.mask if self.view.has_several_groups else None

    # ------------------------------------------------------------ copying

    async def copy(self, blocks: ColdSource | None) -> Restored:
        order, rewriter = self.order, None
        if blocks is not None:
            cold = order.cold_tier(self.context, self.limiter)
            name = f"{order.restore} {self.group}" if self.group else order.restore
            rewriter = LinkRewriter(
                self.view.routing, self.manifest, name, blocks, cold, self.limiter, self.settings.file_bytes
            )
        sender = self._sender(self.view.routing.storage_nodes, may_buffer=True)
        try:
            await self._copy_states(rewriter, sender)
        finally:
            await sender.close()
            if blocks is not None:
                blocks.close()
        if rewriter is not None:
            await rewriter.finish()
            self.sent.files_written = rewriter.files
            self.sent.nbytes += rewriter.nbytes
        return self.sent

    async def _copy_states(self, rewriter: LinkRewriter | None, sender: StateSender) -> None:
        bucket = -1
        digest = BucketDigest()
        for done, part in enumerate(self.parts):
            self.context.progress((done,))
            for state in await asyncio.to_thread(self._states_in, part):
                if bucket_of(state.timeline) != bucket:
                    self._record_digest(bucket, digest)
                    bucket = bucket_of(state.timeline)
                    digest = BucketDigest()
                self.sent.parts_of[bucket].add(done)
                if state.version > self.sent.highest_version:
                    self.sent.highest_version = state.version
                if rewriter is not None and is_system(state.timeline):
                    state = await rewriter.rewrite(state)
                if not state.before:
                    digest.begin(state.timeline, state.version, state.wiped, state.deleted_spans, state.request_ids)
                digest.add(state.row_keys, state.rows)
                if has_chunks(state):
                    self.sent.with_chunks.add(state.timeline)
                size = state.nbytes()
                self.sent.nbytes += size
                if self.settings.bytes_per_s:
                    await self.limiter(size)
                await sender.add(self.group, state, size)
        self._record_digest(bucket, digest)
        await sender.finish()
        self.context.progress((len(self.parts),))

    def _states_in(self, part: BackupPart) -> list[TimelineState]:
        """Return the states of a part, with the request ids that this cluster is to have. Blocks."""
        states = list(read_part(self.order.target, part, self.manifest.buckets, self._ids_since_us(), self.only))
        for state in states:
            if state.request_ids:
                state.request_ids = self._recent_request_ids(state)
            if state.receipts and state.timeline in self.order.erased:  # no deletion reaches a popped item
                state.receipts = without_popped(state.receipts)
        return list(map(self._versions.give, states))

    @cached_property
    def _versions(self) -> OwnVersions:
        return OwnVersions(self.order.target, self.manifest, self.view.routing.topology.cluster_id)

    def _ids_since_us(self) -> int:
        """Return the time before which request ids are left out.

        Neither a clock nor the configuration has a say in it: a run that resumes this one must leave out the same.
        """
        return self.manifest.began_us - int(self.settings.young_s * 1e6)

    def _recent_request_ids(self, state: TimelineState) -> list[tuple[int, list[bytes]]]:
        """Return only as many request ids as this cluster keeps."""
        low = state.version - self.settings.request_id_entries
        return [(entry, ids) for entry, ids in state.request_ids if entry > low]

    def _record_digest(self, bucket: int, digest: BucketDigest) -> None:
        if bucket < 0:
            return
        if bucket in self.sent.held:
            raise Corrupt(f"the parts of backup {self.manifest.name} contain bucket {bucket} twice")
        self.sent.held[bucket] = digest.timelines, digest.rows, digest.digest()
        self.sent.reading_s = max(self.sent.reading_s, digest.work / _SLOWEST_ROWS_PER_S)
        self.sent.timelines += digest.timelines
        self.sent.items += digest.rows

    def _sender(self, nodes_of: Callable[[int], Sequence[str]], *, may_buffer: bool) -> StateSender:
        return StateSender(
            lambda node, states: self.nodes.ask(node, Restore(self.order.restore, states, may_buffer), Pong),
            nodes_of,
            message_bytes=self.settings.message_bytes,
            round_bytes=self.settings.waiting_bytes,
        )

    # ------------------------------------------------------------ verifying

    async def verify(self) -> None:
        checks = [asyncio.create_task(self._check(node)) for node in self.view.routing.storage_nodes(self.group)]
        try:
            for done, check in enumerate(checks):
                self.context.progress((done,))
                await check
        finally:
            for check in checks:
                check.cancel()
            await asyncio.gather(*checks, return_exceptions=True)
        self.context.progress((len(checks),))

    async def _check(self, node: str) -> None:
        expected = self.sent.held
        found = await self._held_by(node, range(self.manifest.buckets))
        lacking = {bucket for bucket, held in expected.items() if found.get(bucket, (0,))[0] < held[0]}
        if lacking:
            async with self.resending:
                await self._send_again(node, lacking)
            found |= await self._held_by(node, sorted(lacking))
        wrong = sorted(bucket for bucket in {*expected, *found} if expected.get(bucket) != found.get(bucket))
        if wrong:
            raise Corrupt(f"{node} differs from the backup in {len(wrong)} buckets, the first is {wrong[0]}")

    async def _send_again(self, node: str, buckets: set[int]) -> None:
        """Send a replica the timelines of some buckets, durably. It has their links, which it never buffers."""
        sender = self._sender(lambda _: [node], may_buffer=False)
        try:
            for number in sorted({number for bucket in buckets for number in self.sent.parts_of[bucket]}):
                for state in await asyncio.to_thread(self._states_in, self.parts[number]):
                    if bucket_of(state.timeline) in buckets and not is_system(state.timeline):
                        await self.limiter(state.nbytes())
                        await sender.add(self.group, state, state.nbytes())
            await sender.finish()
        finally:
            await sender.close()

    async def _held_by(self, node: str, wanted: Sequence[int]) -> dict[int, BucketContents]:
        """Return what a replica holds in these buckets, which ascend, and maybe in others."""
        found: dict[int, BucketContents] = {}
        done = 0
        while done < len(wanted):
            bucket = wanted[done]
            request = AskRestored(self.order.restore, bucket, by_xxh3=True)
            answer = await self.nodes.ask(node, request, RestoredBuckets, self.sent.reading_s)
            timelines, rows = unpack_i64(answer.timelines), unpack_i64(answer.rows)
            digests = [answer.digests[at : at + DIGEST_BYTES] for at in range(0, len(answer.digests), DIGEST_BYTES)]
            found.update(zip(answer.buckets, zip(timelines, rows, digests, strict=True), strict=True))
            if 0 <= answer.next_bucket <= bucket:
                raise ProtocolError(f"{node}: its responses to AskRestored make no progress")
            done = bisect_left(wanted, answer.next_bucket) if answer.next_bucket >= 0 else len(wanted)
        return found
