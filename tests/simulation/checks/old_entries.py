"""Checks that a quiet replica keeps nothing of items that have sunk, expired, or been deleted or replaced."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from timetier.cluster.model.keys import bucket_of, is_system, split_timeline, system_timeline
from timetier.cluster.model.messages import DELETE
from timetier.cluster.nodes.replica.state.rows import (
    VERSION_BYTES,
    TimelineMeta,
    decode_row,
    log_entry,
    prefix_end,
    version_of,
)
from timetier.cluster.nodes.replica.state.timeline import Timeline

from ..environment.disk import SimEngine
from ..trace import show_key, show_timeline

if TYPE_CHECKING:
    from ..world import World


def at_work(world: World, name: str) -> str:
    """Return what a replica has yet to do, "" if there is nothing."""
    found = world.replica(name)
    if found is None or found[0].maintenance.pending:
        return f"{name} is not at rest"
    kinds = [kind for kind in (b"A", b"C", b"J", b"S", b"U") if _rows(found[1], kind)]
    rebalancing = found[0].handover.rebalancing
    if (rebalancing is None or rebalancing.done) and _rows(found[1], b"T"):  # else it waits for the buckets of others
        kinds.append(b"T")
    return f"{name} has rows {b''.join(kinds).decode()}" if kinds else ""


def hidden_rows(world: World, name: str) -> str:
    """Return a row of a replica that another row or a deletion hides, "" if there is none."""
    if (found := world.replica(name)) and _rows(found[1], b"S"):
        return f"{name} has staged rows"
    for engine, timeline in _timelines(world, name):
        items: set[bytes] = set()
        for row in _rows(engine, b"R" + timeline.key):
            item = row[1 + len(timeline.key) : -VERSION_BYTES]
            if version_of(row) <= timeline.chosen and (item in items or timeline.hides(item, version_of(row))):
                return f"{name} has a hidden row of {show_key(item)} of {show_timeline(timeline.key)}"
            items.add(item)
    return ""


def leftovers(world: World, name: str) -> str:
    """Return what a replica should have removed by age, "" if there is nothing."""
    for engine, timeline in _timelines(world, name):
        key, what = timeline.key, f"of {show_timeline(timeline.key)}"
        kinds = {decode_row(row)[1] for row in _rows(engine, b"R" + key).values()}
        entries = [log_entry(row) for row in _rows(engine, b"L" + key)]
        if entries and (not kinds or min(entries) <= timeline.floor or max(entries) > timeline.chosen):
            return f"{name} has records {entries} {what}, with floor {timeline.floor} at version {timeline.chosen}"
        if is_system(key) and DELETE in kinds:
            return f"{name} has tombstones {what}"
        if not is_system(key) and kinds <= {DELETE} and (kinds or timeline.deleted_spans) and not _has_sunk(world, key):
            return f"{name} has nothing but deletions {what}"
    return hidden_rows(world, name)


def _timelines(world: World, name: str) -> Iterator[tuple[SimEngine, Timeline]]:
    """Yield the timelines that a replica serves, by their meta rows."""
    found = world.replica(name)
    assert found is not None, "all replicas run at the end"
    for meta_row, row in _rows(found[1], b"M").items():
        if bucket_of(meta_row[1:]) in found[0].core.owned:
            yield found[1], Timeline(meta_row[1:], TimelineMeta.decode(row))


def _has_sunk(world: World, timeline: bytes) -> bool:
    """Return whether a block has ever held items of a timeline: then the sink takes its deletions."""
    system, (_, table, owner) = system_timeline(bucket_of(timeline)), split_timeline(timeline)
    versions = range(1, world.checks.truth.of(system).version + 1)
    return any(
        link.table == table and link.blocks_of(owner) for at in versions for link in world.checks.links(system, at)
    )


def _rows(engine: SimEngine, prefix: bytes) -> dict[bytes, bytes]:
    return dict(sorted(engine.peek_range(prefix, prefix_end(prefix)).items()))
