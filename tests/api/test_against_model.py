"""Any sequence of calls, sinks, restarts and restores gives the results of a plain model, at a bounded cost.

A failure lists its steps as lines of a test: they belong in `test_sequences.py`.
"""

from __future__ import annotations

from contextlib import ExitStack
from random import Random

import pytest
from hypothesis import HealthCheck, Phase, note, settings
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store, Table
from timetier.cluster.api.client.table import AsyncTable

from .checked import Checked, checked
from .over_http import both_ways
from .steps import Steps, choose_shape

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of times in other units, which are meant here

# Hypothesis draws a seed for each step. The simplest one stands for no step, which is what shrinking arrives at.
_SEEDS = st.binary(min_size=8, max_size=8)
_SEQUENCES = 10  # of a search: further ones would mostly be copies of these, with a step changed


class Machine(RuleBasedStateMachine):
    def __init__(self, salt: int, object_store: bool, over_http: bool) -> None:
        super().__init__()
        self._salt = bytes([salt])
        self._object_store = object_store
        self._over_http = over_http
        self._stack = ExitStack()

    @initialize(seed=_SEEDS)
    def begin(self, seed: bytes) -> None:
        random = Random(self._salt + seed)
        shape = choose_shape(random)._replace(object_store=self._object_store, over_http=self._over_http)
        note(f"with checked({shape}) as api:")
        self._api = self._stack.enter_context(checked(shape))
        self._steps = Steps(self._api, random)

    @rule(seed=_SEEDS)
    def take_step(self, seed: bytes) -> None:
        if not any(seed):
            return
        step = self._steps.choose(Random(self._salt + seed))
        if current_build_context().is_final:  # the replay of a failure: the text of a large value takes long
            note(f"    {step}")
        with self._stack.pop_all() as stack:  # a failure ends the cluster without further checks
            with self._api.watching_logs():
                getattr(self._api, step.method)(*step.arguments, **step.options)
            self._stack = stack.pop_all()

    def teardown(self) -> None:
        self._stack.close()


def search(
    salt: int, steps: int, *, object_store: bool = False, over_http: bool = False, sequences: int = _SEQUENCES
) -> None:
    """Try some sequences. Each salt gives other ones."""
    chosen = settings(
        max_examples=sequences,
        stateful_step_count=steps,
        phases=[Phase.generate, Phase.shrink],
        report_multiple_bugs=False,
        suppress_health_check=[HealthCheck.too_slow],
    )
    run_state_machine_as_test(lambda: Machine(salt, object_store, over_http), settings=chosen)  # type: ignore[arg-type]


@both_ways
@pytest.mark.medium
def test_short_sequences(over_http: bool) -> None:
    search(0, 30, over_http=over_http)


@pytest.mark.full
@pytest.mark.parametrize(
    ("salt", "over_http"),
    [(1, False), *(pytest.param(salt, False, marks=pytest.mark.soak) for salt in (2, 3, 4)), (6, True)],
)
def test_long_sequences(salt: int, over_http: bool) -> None:
    search(salt, 70, over_http=over_http, sequences=3 if over_http else _SEQUENCES)


@pytest.mark.full
def test_sequences_with_an_object_store() -> None:
    search(5, 50, object_store=True, sequences=4)


def test_every_method_has_a_check() -> None:
    kinds = (Store, AsyncStore, Table, AsyncTable)
    methods = {name for kind in kinds for name in dir(kind) if name[0] != "_" and callable(getattr(kind, name))}
    inner = {
        "write_all",
        "write_one",
        "pop_once",
        "agree_on_batch",
        "check_deletions",
        "put_if_absent_once",
        "read_all_items",
        "read_all_pages",
        "read_item",
        "read_page",
    }
    inner |= {"read_all_spans", "read_periods"}
    inner |= {"read_span", "count_span", "read_feed", "list_owners", "open_watch", "require_direct"}
    inner |= {"read_with_version", "list_changes", "group_calls", "await_changes", "token_limits"}
    assert methods - set(dir(Checked)) == {"table", "open", "sharing", "run", "begin", *inner}
