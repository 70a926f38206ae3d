"""Planted bugs in the rules that keep slow nodes from being treated as dead."""

from __future__ import annotations

from .planting import Bug, Edit

SLOW_BUGS = [
    Bug(
        "write leaves a node that works on it",
        "only silence sends a write elsewhere",
        (
            Edit("client.batch:attempt_times", "attempt_s = min(work_s", "attempt_s = min(0.3, work_s"),
            Edit("client.batch:Batch._take", "if answer.alive and self.stays and", "if False and"),
        ),
        "slowness",
    ),
    Bug(
        "time-outs shrink on a busy machine",
        "time-outs follow how long answers take",
        (Edit("pace:Pace.patience_s", "return max(", "return least_s / (1 + 40 * self.slowest_s(now)) or max("),),
        "slowness",
    ),
    Bug(
        "call ends though the store works on it",
        "a call's time-out is for silence",
        (Edit("client.batch:Batch.__init__", "LONGEST * timeout_s", "timeout_s / 4"),),
        "slowness",
    ),
]
