"""The list of scenarios, and the threads that repeat them."""

from __future__ import annotations

import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random

from ..outcomes import describe, is_transient
from . import consumers, datasets, items, keys, stores, tables
from .context import Context, Stopped

Scenario = Callable[[Context], None]

# Each with the seconds between two rounds: the costly ones leave the machine to the others.
_BOTH_WAYS: dict[Scenario, float] = {
    items.plain_values: 12,
    items.typed_values: 12,
    items.large_values: 120,
    items.whole_values: 60,
    keys.repeated_job: 30,
    items.busy_queue: 40,
    tables.list_and_drop: 10,
    tables.erased_owner: 20,
    tables.copy_and_append: 10,
    tables.changes: 10,
    consumers.answering_workers: 20,
    consumers.copying_worker: 20,
    tables.idle_timelines: 3,
    tables.shortened_timelines: 10,
    tables.expiring_items: 10,
    stores.connections: 10,
    stores.derived_tokens: 20,
    stores.local_stores: 120,
}
_DIRECT: dict[Scenario, float] = {
    datasets.arrow_datasets: 10,
    datasets.ray_datasets: 90,
    stores.inspection: 15,
    items.ballast: 10,
}
_OVER_HTTP: dict[Scenario, float] = {stores.refusals: 60}
_AGAIN_S = 1.0
_END_S = 120.0


def scenario_names(over_http: bool) -> list[str]:
    """Return the names of the scenarios for a client."""
    return [scenario.__name__ for scenario in _BOTH_WAYS | (_OVER_HTTP if over_http else _DIRECT)]


class Runner:
    """Repeats the named scenarios from `start` to `stop`.

    `rounds`: how often each was `completed`, and how often `abandoned`: after a write with an unknown outcome it no
    longer knows what its timelines hold, and begins anew with others. `wrong`: by scenario, the result that ended it.
    """

    def __init__(self, context: Context, names: Sequence[str]) -> None:
        self.rounds = {name: {"completed": 0, "abandoned": 0} for name in names}
        self.wrong: dict[str, str] = {}
        self._context = context
        self._threads = [
            threading.Thread(
                target=self._repeat,
                args=(scenario, pause_s, Random(context.random.random())),
                name=scenario.__name__,
                daemon=True,
            )
            for scenario, pause_s in (_BOTH_WAYS | _DIRECT | _OVER_HTTP).items()
            if scenario.__name__ in names
        ]

    def start(self) -> None:
        """Start a thread for each scenario."""
        for thread in self._threads:
            thread.start()

    def unfinished(self) -> list[str]:
        """Return the scenarios that have no verdict yet."""
        return [name for name, rounds in self.rounds.items() if not rounds["completed"] and name not in self.wrong]

    def stop(self) -> None:
        """End each scenario at its next wait."""
        self._context.ended.set()
        deadline = time.monotonic() + _END_S
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                self.wrong[thread.name] = f"a call has not returned {_END_S:.0f} s after the run"

    def _repeat(self, scenario: Scenario, pause_s: float, random: Random) -> None:
        name = scenario.__name__
        context = replace(self._context, prefix=f"{self._context.prefix}-{name}", random=random)
        with suppress(Stopped):
            while True:
                try:
                    scenario(context)
                except Stopped:
                    return
                except Exception as error:
                    if not is_transient(error):
                        traceback.print_exc()
                        self.wrong[name] = describe(error)
                        return
                    print(f"{name} begins anew: {describe(error)}", file=sys.stderr)
                    self.rounds[name]["abandoned"] += 1
                    context.pause(_AGAIN_S)
                else:
                    self.rounds[name]["completed"] += 1
                    context.pause(pause_s / context.notices.pace())
