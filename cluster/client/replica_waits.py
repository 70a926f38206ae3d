"""Script that waits until every replica has applied some writes, not only a majority (see `effects.py`). *Pure*."""

from __future__ import annotations

from collections.abc import Mapping

from ..effects import Script, Sleep
from ..keys import bucket_of
from ..messages import IS_PURGING, AskOwners, OwnersList, unpack_i64
from ..view import View
from .owner_lists import is_whole, patient_call

_PATIENCE_S = 30.0  # for a replica that answers, but makes no progress
_PURGE_PATIENCE_S = 600.0  # the same while it removes rows, of which one timeline may have millions
_SAMPLE = 8  # timelines that a replica is asked about until it is done with these
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.004, 0.5


class ReplicaWaits:
    """`absent`: storage nodes that have failed to confirm something. They are not asked again."""

    def __init__(self, view: View) -> None:
        self.absent: set[str] = set()
        self._view = view

    def wait(self, versions: Mapping[bytes, int]) -> Script[set[int]]:
        """Wait until all replicas have these versions of timelines, and have removed the rows that were wiped.

        Return the buckets for which some replica has not confirmed that.
        """
        view = self._view
        left: dict[str, list[bytes]] = {}
        for timeline, group in zip(versions, view.routing.storage_groups(list(versions)), strict=True):
            for node in view.routing.storage_nodes(group):
                left.setdefault(node, []).append(timeline)
        progress_s = dict.fromkeys(left, view.now())
        pause_s = _FIRST_PAUSE_S
        likely_done: set[str] = set()
        while nodes := [node for node, its in left.items() if its and node not in self.absent]:
            if not likely_done.issuperset(nodes):
                yield Sleep(pause_s)  # followers learn a moment later what was chosen
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
            asked = [
                left[node] if node in likely_done else left[node][:: -1 - len(left[node]) // _SAMPLE] for node in nodes
            ]
            answers = yield [
                patient_call(view, node, AskOwners(b"", b"", b"", b"", 0, its, is_brief=True))
                for node, its in zip(nodes, asked, strict=True)
            ]
            likely_done = set()
            for node, its, answer in zip(nodes, asked, answers, strict=True):
                if not isinstance(answer, OwnersList) or not is_whole(answer):
                    self.absent.add(node)
                    continue
                told = zip(answer.timelines, unpack_i64(answer.versions), answer.flags, strict=True)
                done = {name for name, version, flags in told if version >= versions[name] and not flags & IS_PURGING}
                left[node] = [name for name in left[node] if name not in done]
                is_purging = any(flags & IS_PURGING for flags in answer.flags)
                if done:
                    progress_s[node] = view.now()
                elif view.now() > progress_s[node] + (_PURGE_PATIENCE_S if is_purging else _PATIENCE_S):
                    self.absent.add(node)
                if len(done) == len(its):
                    likely_done.add(node)
        return {bucket_of(timeline) for its in left.values() for timeline in its}
