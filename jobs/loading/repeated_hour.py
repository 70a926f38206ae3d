"""Tell from the order of a file's rows in which of two equal hours a time lies, when clocks are turned back. *Pure*."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from .time_numbers import Flags, Numbers

JUMP_S = 900  # a smaller step against the order of the file is no evidence: logs are not exactly sorted
_SAME_NIGHT_S = 3 * 3_600
_CONTEXT = 1_000  # times that are kept of earlier chunks
_NEIGHBOURS = 20  # rows on each side of the hour that show the order of the file


class _OpenRun(NamedTuple):
    """Rows in the repeated hour that reach the end of a chunk: the last one's time and hour, and their order."""

    last_time: int
    is_second: bool
    is_newest_first: bool


class RepeatedHour:
    """Follows the times of one file, as clocks showed them."""

    def __init__(self) -> None:
        self._earlier: Numbers = np.zeros(0, dtype=np.int64)
        self._open_run: _OpenRun | None = None

    def are_second(self, times: Numbers, twice: Flags) -> Flags:
        """Return which times of the next chunk lie in the second hour. `twice`: clocks showed these times twice."""
        second = np.zeros(len(times), dtype=bool)
        open_run, self._open_run = self._open_run, None
        for start, end in _runs(times, twice):
            run, is_cut = times[start:end], end == len(times)
            if open_run is not None and start == 0 and abs(run[0] - open_run.last_time) < _SAME_NIGHT_S:
                before = open_run
            else:
                ahead = np.concatenate([self._earlier, times[max(0, start - _NEIGHBOURS) : start]])[-_NEIGHBOURS:]
                before = _before_run(ahead, run, times[end : end + _NEIGHBOURS], is_cut=is_cut)
            has_jumped = _after_jump(run, before.last_time, is_newest_first=before.is_newest_first)
            second[start:end] = (
                ~has_jumped & before.is_second if before.is_newest_first else has_jumped | before.is_second
            )
            if is_cut:
                self._open_run = _OpenRun(int(run[-1]), bool(second[-1]), before.is_newest_first)
        if twice.any():
            second = self._with_hourly_rows(times, twice, second)
        self._earlier = np.concatenate([self._earlier, times])[-_CONTEXT:]
        return second

    def _with_hourly_rows(self, times: Numbers, twice: Flags, second: Flags) -> Flags:
        """Add what hourly data show: the repeated time comes twice as often as the one before it in the file."""
        known = len(self._earlier)
        times = np.concatenate([self._earlier, times])
        found = np.concatenate([np.zeros(known, dtype=bool), second])
        starts = np.flatnonzero(np.diff(times, prepend=times[0] - 1))
        lengths = np.diff(starts, append=len(times))
        steps = np.diff(times[starts])
        for at in np.flatnonzero((np.abs(steps) == 3_600) & (lengths[1:] == 2 * lengths[:-1])).tolist():
            start, half = starts[at + 1], lengths[at]
            if steps[at] < 0:
                found[start : start + half] = True
            found[start + half : start + 2 * half] = steps[at] > 0
        in_chunk: Flags = found[known:] & twice
        return in_chunk


def _runs(times: Numbers, twice: Flags) -> list[tuple[int, int]]:
    """Return start and end of each run of adjacent rows that lie in the repeated hour of one night."""
    places = np.flatnonzero(twice)
    breaks = np.flatnonzero((np.diff(places) > 1) | (np.abs(np.diff(times[places])) >= _SAME_NIGHT_S)) + 1
    return [(int(run[0]), int(run[-1]) + 1) for run in np.split(places, breaks) if len(run)]


def _before_run(ahead: Numbers, run: Numbers, behind: Numbers, *, is_cut: bool) -> _OpenRun:
    """Return the state at the first row of a run, from the times around it. `is_cut`: it reaches the chunk's end."""
    steps = np.diff(np.concatenate([ahead, run[:1], behind]))
    if (steps < 0).sum() <= 2 * (steps > 0).sum():  # also a file in no order
        return _OpenRun(int(run[0]), is_second=False, is_newest_first=False)
    # Only a jump shows a second hour. If that may be in the next chunk, rows that lead right into the hour must do.
    has_jump = _after_jump(run, run[0], is_newest_first=True)[-1]
    leads_in = len(ahead) > 0 and 0 < ahead[-1] - run[0] < _SAME_NIGHT_S
    return _OpenRun(int(run[0]), is_second=bool(has_jump or (is_cut and leads_in)), is_newest_first=True)


def _after_jump(times: Numbers, last_time: int, *, is_newest_first: bool) -> Flags:
    """Return for each time of a run whether the times have jumped against their order, there or earlier."""
    steps = np.diff(times, prepend=last_time)
    return np.logical_or.accumulate((steps if is_newest_first else -steps) >= JUMP_S)
