"""Tells all storage nodes which tables have consumer groups, so that they keep the changes of these.

A new group tells a majority of each storage group itself (`consumers/groups.py`). The replicas that store the list of
groups repeat it, for all other cases: a node that was away or is new, a removed group, a restore, an upgrade. A cluster
that has never had a group sends nothing.
"""

from __future__ import annotations

from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts
from ...model.keys import bucket_of, bucket_prefix, split_item_key, split_timeline
from ...model.messages import KEPT_CHANGES, PUT, ClockReading, ConsumedTables
from ...model.timelines import internal
from ...model.timelines.erasures import decode_record, record_key
from ..replica.state.core import Core
from ..replica.state.loops import newest_rows
from ..replica.state.row_kinds import META
from ..replica.state.rows import VERSION_BYTES, content_of, kind_of, prefix_end, rows_prefix, version_of
from ..replica.state.sink_bounds import table_prefix
from .context import NodeContext

TASK = "consumed tables"
AGAIN_S, RETRY_S = 30.0, 0.5  # for a node that has answered, and for one that has not
_TIMEOUT_S = 2.0


class Announcer:
    """The announcements of one storage node, one round at a time."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._timeline = internal.groups_timeline(node.topology.buckets)
        self._read_for: tuple[object, ...] = ()
        self._consumed = ConsumedTables(0, [])
        self._due: dict[str, float] = {}  # by node
        self._next_at = 0.0

    def check(self, core: Core) -> None:
        """Begin a round if one is due. It reads no row while nothing changes."""
        node, key = self._node, self._timeline
        is_open = KEPT_CHANGES.is_open(node.topology.cluster_version) and node.topology.restoring is None
        if not is_open or bucket_of(key) not in core.owned or core.quarantine.covers(key):
            return
        state, in_memory = (core.boot_id, node.topology.epoch, core.owned), core.timelines.peek(key)
        if state != self._read_for or (in_memory and in_memory.chosen > self._consumed.version):
            self._read_for, self._due, self._next_at = state, {}, 0.0
            if version := (in_memory.chosen if in_memory else core.timelines.chosen_of([key])[0]):
                ids = [split_item_key(item)[1] for item in _items(core, key, b"", version)]
                self._consumed = ConsumedTables.of(version, ids)
                core.kept.learn(self._consumed)
        if self._consumed.version and node.now() >= self._next_at and TASK not in node.tasks.running.values():
            node.tasks.spawn(TASK, node.drive(TASK, self._announce()))

    def _announce(self) -> Script[None]:
        node, due = self._node, self._due
        nodes = [name for group in range(node.topology.storage_groups) for name in node.routing.storage_nodes(group)]
        others = [name for name in nodes if name != node.name]
        asked = [name for name in others if due.get(name, 0.0) <= node.now()]
        answers, _ = yield from Query(self._consumed, ClockReading, Timeouts(_TIMEOUT_S)).ask_all(asked)
        due |= {name: node.now() + (AGAIN_S if name in answers else RETRY_S) for name in asked}
        if due is self._due:
            self._next_at = min([due[name] for name in others], default=node.now() + AGAIN_S)


def erased_at(core: Core, timeline: bytes) -> int:
    """Return the version of a timeline's last erasure, by the copy of its record in its bucket; 0 if there is none."""
    bucket, table, owner = split_timeline(timeline)
    prefix = META + table_prefix(bucket_prefix(bucket), internal.INTERNAL_TABLE)
    for key in [name[1:] for name, _ in core.engine.scan(prefix, prefix_end(prefix))]:
        if internal.kind_of(key) is internal.Internal.ERASURES and not core.quarantine.covers(key):
            version = core.timelines.read_only(key).chosen
            for value in _items(core, key, record_key(table.decode(), owner), version).values():
                return decode_record(value).version
    return 0


def _items(core: Core, key: bytes, only: bytes, version: int) -> dict[bytes, bytes]:
    """Return the values of a timeline that never sinks, by item key. `only`: that of one item, b"" for all."""
    prefix, timeline = rows_prefix(key), core.timelines.read_only(key)
    rows, _ = newest_rows(list(core.engine.scan(prefix + only, prefix_end(prefix + only))), len(prefix), version)
    found = [(name[len(prefix) : -VERSION_BYTES], version_of(name), row) for name, row in rows]
    return {item: content_of(row) for item, at, row in found if kind_of(row) == PUT and not timeline.hides(item, at)}
