"""Erases now what was deleted, replaced or has expired, from the files of all nodes. *Pure* (see `effects.py`)."""

from __future__ import annotations

from collections import deque
from math import ceil

from ..effects import Call, Script, Sleep, reason_of
from ..messages import Purge, Purged
from .erasure import ColdErasure
from .garbage import Garbage
from .run import SinkRun

PURGE_GRACE_S = 5.0  # in place of `orphan_grace`: a read whose file is gone starts over with the present links
PATIENCE_S = 1_800.0  # for storage nodes that tell nothing new
_GRACES = 4  # for files of a run that did not end, for rewritten ones, for those found on disks, and one to spare
_LONGEST_POLL_S = 1.0
_RECENT_STATES = 256
_MOVING = "buckets are moving between storage groups: purge again when `timetier scale --status` shows the end"


def purge_all(run: SinkRun, garbage: Garbage, erasure: ColdErasure) -> Script[None]:
    """Purge cold files and storage nodes. What is left goes to the report's errors. Raises Fenced."""
    left = yield from _purge_cold(run, garbage, erasure)
    # Twice, since a node that is done may catch up from one that is not.
    left += (yield from _purge_storage(run)) or (yield from _purge_storage(run))
    for reason in left:
        run.report.add_error(f"not erased: {reason}")
    run.report.purged = not run.report.errors


def _purge_cold(run: SinkRun, garbage: Garbage, erasure: ColdErasure) -> Script[list[str]]:
    """Do a whole round. Return what is left."""
    erasure.begin(run.time_us())
    errors = len(run.report.errors)
    for _ in range(_GRACES):
        if (yield from erasure.go_on(hurry=True)) or len(run.report.errors) > errors or run.unclean:
            break
        yield Sleep(ceil(run.settings.orphan_grace_s) or run.settings.back_off_s)  # ages of files are whole seconds
        yield from garbage.collect()
    else:
        yield from erasure.go_on(hurry=True)
    return [f"cold files: {reason}" for reason in run.report.erasure_waits_for]


def _purge_storage(run: SinkRun) -> Script[list[str]]:
    """Have all storage nodes purge, and wait for them. Return what is left."""
    view, settings = run.view, run.settings
    growth = view.routing.topology.growth
    nodes = [
        node for group in range(view.routing.topology.storage_groups) for node in view.routing.storage_nodes(group)
    ]
    message = Purge(view.random.randbytes(16))
    waiting, failures = dict.fromkeys(nodes, ""), dict.fromkeys(nodes, 0)
    recent: deque[list[str]] = deque(maxlen=_RECENT_STATES)
    changed_s, pause_s = view.now(), settings.back_off_s / 4
    # A move may bring rows from a node that has yet to purge to one that is done.
    while view.routing.topology.growth == growth and (growth is None or not growth.is_under_way):
        if not waiting:
            return []
        answers = yield [Call(node, message, settings.call_timeout_s) for node in waiting]
        told = {}
        for node, answer in zip(waiting, answers, strict=True):
            failures[node] = 0 if isinstance(answer, Purged) else failures[node] + 1
            if not isinstance(answer, Purged):
                told[node] = f"{node} does not purge: {reason_of(answer)}"
            elif not answer.done:
                told[node] = f"{node} waits for {answer.waits_for}"
        waiting = told
        if (state := sorted(told.values())) not in recent:  # a node that keeps retrying repeats itself
            recent.append(state)
            changed_s = view.now()
        if max(failures.values()) >= settings.attempts or view.now() - changed_s > PATIENCE_S:
            return [waiting[node] for node in sorted(waiting, key=lambda node: not failures[node])]
        if waiting:
            yield Sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_POLL_S)
    return [_MOVING]
