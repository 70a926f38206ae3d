"""The current versions of many timelines, without their items. *Pure* (a script, see `effects.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ...errors import Unavailable
from ...infra.scripting.bucket_ownership import parts_by_group, versions_query
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import OF_CLIENTS, ask_majority, outcome_of
from ...infra.scripting.view import View
from ...infra.scripting.votes import PROVEN, Votes
from ...model.keys import MIN_TIMESTAMP
from ...model.messages import unpack_i64, unpack_u32


class CurrentVersions(NamedTuple):
    """By timeline: its version, and the horizon below which its items have expired, if that is certain."""

    versions: dict[bytes, int]
    horizons: dict[bytes, int]


def current_versions(view: View, timelines: Sequence[bytes], call_timeout_s: float) -> Script[CurrentVersions]:
    """Return the versions that a majority of the replicas proves, by the rule of the strong read (`votes.py`).

    A timeline is left out if the responses decide nothing: it is being written, its bucket is moving, or no majority
    responds.
    """
    found = CurrentVersions({}, {})
    replicas = view.routing.topology.storage_replicas
    timeouts = OF_CLIENTS._replace(timeout_s=call_timeout_s, quiet_s=view.settings.quiet_s, silence_s=0.0)
    for group, part in parts_by_group(view, timelines):
        if group >= view.routing.topology.storage_groups:
            continue  # it was removed meanwhile
        query = versions_query(part, timeouts)
        by_node = yield from outcome_of(ask_majority(view, view.routing.storage_nodes(group), query))
        if isinstance(by_node, Unavailable):
            continue
        nodes, answers = list(by_node), list(by_node.values())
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
