"""What the sink has to know of the changes that wait for groups. *Pure* (scripts, see `effects.py`)."""

from __future__ import annotations

from contextlib import suppress

from ...errors import TimeTierError, Unavailable
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.keys import split_timeline
from ...model.messages import CLOCK_TOLERANCE_US, STALE
from ...model.timelines.heads import Head, head_of
from ..catalog.erasure_records import find_records
from ..requests.single_calls import read_version
from .change_batches import read_entries
from .groups import Group, list_groups
from .lag import measure_groups
from .positions import OtherGeneration, Place

STUCK_S = 60.0  # without progress, after which a purge no longer waits for a group
LONGEST_WAIT_S = 600.0
_POLL_S = 1.0
_TOLERANCE_S = CLOCK_TOLERANCE_US / 1e6


def waiting_heads(view: View, timeline: bytes, from_us: int) -> Script[dict[Head, int]]:
    """Return the large values that some group has yet to get, of those written from a time on, with their times.

    Raises the errors of reads.
    """
    _, table, owner = split_timeline(timeline)
    places: list[Place] = []
    for group in [Group(view, *names) for names in (yield from list_groups(view)) if names[0] == table.decode()]:
        if membership := (yield from group.read()).membership:
            with suppress(OtherGeneration):  # it begins anew
                found, problems = yield from group.positions.read(membership.generation, [owner])
                if problems:
                    raise Unavailable(problems[owner])
                places += found
    if not places:
        return {}
    position, last = (
        min(place.position for place in places),
        (yield from read_version(view, timeline, view.settings.timeout_s)),
    )
    record = (yield from find_records(view, table.decode(), [owner])).get(owner)
    if isinstance(record, TimeTierError):
        raise record
    if record is not None and record.version <= last:
        position = max(position, record.version)
    since_us, heads = max(from_us, min(place.since_us for place in places)), dict[Head, int]()
    while position < last:
        logs, unread = yield from read_entries(view, [Place(owner, timeline, position, since_us=since_us)])
        if (log := logs.get(timeline)) is None:
            raise Unavailable(unread[timeline])
        written = [(entry.written, value) for entry in log.entries for value in entry.values]
        written += zip(log.puts.written, log.puts.values, strict=True) if log.puts else ()
        heads |= {head: at_us for at_us, value in written if at_us >= from_us and (head := head_of(value))}
        if log.outcome == STALE:
            position = log.version if log.resumes else last
        else:
            position = position + len(log.puts.keys) if log.puts else log.entries[-1].version
    return heads


def await_running_groups(view: View) -> Script[None]:
    """Wait until the groups with workers have had all that was written by now, on any clock.

    It gives up on a group that makes no progress, and on all after `LONGEST_WAIT_S`. Raises the error of listing them.
    """
    began_s, best, progress_s = view.now(), dict[tuple[str, str], tuple[float, float]](), dict[tuple[str, str], float]()
    while True:
        waited_s, is_waiting = view.now() - began_s, False
        for lag in [lag for lag in (yield from measure_groups(view)) if lag["workers"]]:
            name = lag["table"], lag["group"]
            oldest_s, versions = best.get(name, (-float("inf"), float("inf")))
            its_s = view.now() - began_s - lag["lag_s"]  # when its oldest change was written
            if its_s > oldest_s + _POLL_S or lag["versions"] < versions:
                best[name], progress_s[name] = (max(its_s, oldest_s), min(lag["versions"], versions)), waited_s
            has_had_all = waited_s >= _TOLERANCE_S and not lag["unknown"] and its_s >= _TOLERANCE_S
            is_waiting |= not has_had_all and waited_s < progress_s[name] + STUCK_S
        if not is_waiting or waited_s >= LONGEST_WAIT_S:
            return
        yield Sleep(_POLL_S)


def lost_owners(view: View) -> Script[dict[str, int]]:
    """Return by "table/group" how many owners will get gaps for lost changes, if any. Raises like `measure_groups`."""
    groups = yield from measure_groups(view)
    return {f"{lag['table']}/{lag['group']}": lag["gap_owners"] for lag in groups if lag["gap_owners"]}
