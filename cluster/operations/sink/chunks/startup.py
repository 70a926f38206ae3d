"""Migration: converts the values in chunks (`chunks/layout.py`) when a cluster or a local store starts."""

from __future__ import annotations

from ....access.chunks.notes import notes_timeline, unannounced_timeline
from ....access.requests.single_calls import read_version
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View


def convert_at_start(view: View) -> Script[None]:
    """Convert all chunks that are stored. Raises TimeTierError."""
    if (yield from _may_have_chunks(view)):
        from .migration import convert_stored_chunks  # only now: a local store should start sooner

        yield from convert_stored_chunks(view)


def _may_have_chunks(view: View) -> Script[bool]:
    """Return False if the cluster began without chunks, and has got none with a note or by a restore."""
    topology, timeout_s = view.routing.topology, view.settings.timeout_s
    if not topology.began_without_chunks or (yield from read_version(view, notes_timeline(view), timeout_s)):
        return True
    return bool((yield from read_version(view, unannounced_timeline(topology.buckets), timeout_s)))
