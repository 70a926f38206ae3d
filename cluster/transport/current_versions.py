"""The current versions of many timelines, without their items. *Pure* (a script, see `effects.py`)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..identity.incarnations import current
from ..keys import MIN_TIMESTAMP
from ..messages import AskVersions, Versions, unpack_i64, unpack_u32
from ..scripting.effects import Call, Script
from ..scripting.view import View
from ..scripting.votes import PROVEN, Votes

TIMELINES_PER_REQUEST = 1_000


class CurrentVersions(NamedTuple):
    """By timeline: its version, and the horizon below which its items have expired, if that is certain."""

    versions: dict[bytes, int]
    horizons: dict[bytes, int]


def current_versions(view: View, timelines: Sequence[bytes], call_timeout_s: float) -> Script[CurrentVersions]:
    """Return the versions that a majority of the replicas proves, by the rule of the strong read (`votes.py`).

    A timeline is left out if the first responses decide nothing: it is being written, its bucket is moving, or a
    replica does not respond.
    """
    found = CurrentVersions({}, {})
    replicas = view.routing.topology.storage_replicas
    for group, part in _parts(view, timelines):
        if group in view.read_outages.down:
            continue
        nodes = sorted(view.routing.storage_nodes(group), key=view.is_suspect)[: replicas // 2 + 1]
        query, settings = AskVersions(part), view.settings
        calls = [
            Call(node, query, call_timeout_s, settings.quiet_s, view.silence_s(node, stays=False)) for node in nodes
        ]
        answers = yield calls
        if not all(isinstance(answer, Versions) and len(answer.chosen) == 8 * len(part) for answer in answers):
            continue
        if len(current(dict(zip(nodes, answers, strict=True)))) < len(nodes):
            continue
        opens = [{one.index: one.ballot for one in answer.opens} for answer in answers]
        horizons = [unpack_i64(answer.horizons) for answer in answers if answer.horizons]
        unsure = {index for answer in answers for index in unpack_u32(answer.unsure)}
        columns = zip(part, *[unpack_i64(answer.chosen) for answer in answers], strict=True)
        for index, (timeline, *chosen) in enumerate(columns):
            if min(chosen) < 0:
                continue  # its bucket belongs to another group
            if index not in unsure:
                found.horizons[timeline] = max((column[index] for column in horizons), default=MIN_TIMESTAMP)
            votes = Votes(replicas)
            for node, version, accepted in zip(nodes, chosen, opens, strict=True):
                votes.add(node, version, accepted.get(index))
            verdict = votes.verdict()
            if verdict.state == PROVEN:
                found.versions[timeline] = verdict.version
    return found


def _parts(view: View, timelines: Sequence[bytes]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the timelines of each storage group, in parts for one message."""
    groups: dict[int, list[bytes]] = {}
    for group, timeline in zip(view.routing.storage_groups(timelines), timelines, strict=True):
        groups.setdefault(group, []).append(timeline)
    for group, members in groups.items():
        for low in range(0, len(members), TIMELINES_PER_REQUEST):
            yield group, members[low : low + TIMELINES_PER_REQUEST]
