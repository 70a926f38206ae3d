"""Line charts as plain numbers for SVG; the templates draw them.

A chart's lines fill a plane of `WIDTH` by `HEIGHT`, which is stretched to the space that the page has. All text is
outside of it, so it has the same size on a phone.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import floor, log10

WIDTH, HEIGHT = 600, 120
_ROWS = 12  # of the table below a chart
_STEPS = (1.0, 2.0, 5.0, 10.0)

Formatter = Callable[[float], str]
Values = Sequence[tuple[float, float | None]]


@dataclass(frozen=True, slots=True)
class ChartLine:
    """One line. `path`: its SVG path, with gaps where there is no value. `last`: its last value in words."""

    name: str
    path: str
    last: str


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart over time. `levels`: labels of the top, the middle and the bottom. `times`: labels from left to right.

    `rows`: some of the values, as a table.
    """

    title: str
    lines: list[ChartLine]
    levels: list[str]
    times: list[str]
    headings: list[str]
    rows: list[list[str]]

    @property
    def summary(self) -> str:
        """The last values in one sentence, for those who can't see the chart."""
        values = ", ".join(f"{line.name} {line.last}" for line in self.lines if line.last)
        return f"{self.title}: {values}" if values else f"{self.title}: no values"

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to draw."""
        return not any(line.path for line in self.lines)


def line_chart(
    title: str, lines: Sequence[tuple[str, Values]], formatter: Formatter, span_s: float, now_s: float
) -> Chart:
    """Return a chart of some lines, each with a name and (time, value) pairs, over the last `span_s` seconds."""
    values = [value for _, points in lines for at_s, value in points if value is not None and at_s > now_s - span_s]
    top = _round_up(max(values, default=0.0))

    def place(at_s: float, value: float) -> str:
        return f"{round(WIDTH * (1 - (now_s - at_s) / span_s), 1):g} {round(HEIGHT * (1 - value / top), 1):g}"

    drawn = []
    for name, points in lines:
        steps, is_drawing = [], False
        for at_s, value in points:
            if value is None or at_s <= now_s - span_s:
                is_drawing = False
                continue
            # The line of no length makes a value between two gaps a point.
            steps.append(f"L{place(at_s, value)}" if is_drawing else f"M{place(at_s, value)}h0")
            is_drawing = True
        last = points[-1][1] if points else None
        drawn.append(ChartLine(name, "".join(steps), "" if last is None else formatter(last)))
    is_short = span_s < 3_600
    parts = 5 if is_short else 4  # so that labels are whole minutes apart
    return Chart(
        title,
        drawn,
        [formatter(level) for level in (top, top / 2, 0.0)],
        [clock(now_s - span_s * part / parts) for part in range(parts, -1, -1)],
        ["time (UTC)", *(name for name, _ in lines)],
        _rows(lines, formatter, is_short),
    )


def clock(at_s: float, *, seconds: bool = False) -> str:
    """Return a time of day in UTC."""
    return time.strftime("%H:%M:%S" if seconds else "%H:%M", time.gmtime(at_s))


def _rows(lines: Sequence[tuple[str, Values]], formatter: Formatter, seconds: bool) -> list[list[str]]:
    """Return evenly spaced values of each line, the last one first."""
    points = lines[0][1] if lines else ()
    every = max(1, -(-len(points) // _ROWS))
    return [
        [
            clock(points[at][0], seconds=seconds),
            *("none" if (value := values[at][1]) is None else formatter(value) for _, values in lines),
        ]
        for at in range(len(points) - 1, -1, -every)
    ]


def _round_up(value: float) -> float:
    """Return the next of 1, 2, 5, 10, 20 ... that is at least `value`."""
    if value <= 0:
        return 1.0
    unit = 10.0 ** floor(log10(value))
    return next((step * unit for step in _STEPS if step * unit >= value), 10 * unit)


def rate(value: float) -> str:
    """Format a number of things per second: two significant digits, whole numbers from 10 on, and no exponent."""
    return f"{value:,.0f}" if value >= 10 else f"{round(value, 4):.2g}"


def milliseconds(seconds: float) -> str:
    """Format the duration of a call."""
    return f"{rate(seconds)} s" if seconds >= 0.9995 else f"{rate(seconds * 1e3)} ms"


def percent(share: float) -> str:
    return f"{share:.0%}"
