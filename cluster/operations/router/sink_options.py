"""What a caller may choose for a run of the sink."""

from __future__ import annotations

import sys
from dataclasses import Field, asdict, dataclass, fields
from itertools import zip_longest
from typing import cast

from ...base.status.sink_runs import SinkRunOptions


@dataclass(frozen=True, slots=True)
class SinkOptions:
    """Options of one run of the sink. `before`: cut-off, in the table's unit or an ISO date; None = by the policies.

    `by_event_time`: apply the cut-off to the items' timestamps alone. `table`: only this one. `take_over`: start even
    if another run is active, which is then fenced. `check_files`: compare all cold files with all links. `purge`:
    erase deleted values now. `keep_changes`: but not those that wait for consumer groups, unless of erased owners.
    """

    before: int | str | None = None
    by_event_time: bool = False
    table: str | None = None
    take_over: bool = False
    check_files: bool = False
    purge: bool = False
    keep_changes: bool = False

    def __setstate__(self, state: list[object]) -> None:
        """Unpickle it, also from a command of 0.9, which lacks the last field."""
        for field, value in zip_longest(fields(self), state, fillvalue=False):
            object.__setattr__(self, cast("Field[object]", field).name, value)

    def non_default(self) -> SinkRunOptions:
        """Return the options that differ from the defaults, as a JSON object."""
        defaults = asdict(SinkOptions())
        return cast(SinkRunOptions, {name: value for name, value in asdict(self).items() if value != defaults[name]})

    def arguments(self, namespace: str, run: str) -> list[str]:
        """Return the command line of the run with this name, including the program."""
        # -P: a checkout in the current folder must not hide the Router's release.
        arguments = [sys.executable, "-P", "-m", "timetier.jobs.sink", "--namespace", namespace, "--run", run]
        for name, value in asdict(self).items():
            option = f"--{name.replace('_', '-')}"
            if name in ("before", "table"):
                arguments += [] if value is None else [option, str(value)]
            elif value:
                arguments.append(option)
        return arguments
