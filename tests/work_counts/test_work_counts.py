"""No call does more work than the committed table allows, and work that is planted in its path is found."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from types import FunctionType
from typing import Any
from unittest import mock

import pytest
from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.model.messages import Ping
from timetier.cluster.nodes.cache.service import CacheService
from timetier.cluster.nodes.storage.rocksdb.engine_space import NO_ROW
from timetier.cluster.nodes.storage.service import StorageService

from . import operations
from .cluster import STORAGE_NODES
from .meter import CACHE, CALLS, CLIENT, FLUSHES, MEASURES, PARTS, READS, REPLICAS, SENT, WRITES
from .operations import OPERATIONS, count_work
from .table import (
    COUNTS,
    MARGIN,
    RELEASE_COUNTS,
    Cell,
    Table,
    read_table,
    require_no_rise,
    rises,
    table_of,
    text_of,
)

WRITING = ("append", "keyed_append", "put_many_item")
PATHS = [(name, part) for name in OPERATIONS for part in PARTS if not (part == CACHE and name in WRITING)]
ENTRANCES = {
    CLIENT: (AsyncTable, ("append", "get", "timeline", "feed", "put_many", "get_many")),
    CACHE: (CacheService, ("begin",)),
    REPLICAS: (StorageService, ("begin",)),
}

function_of_the_product = FunctionType((lambda: None).__code__, {"__name__": "timetier.cluster.planted"})


@pytest.fixture(scope="module")
def counts() -> Table:
    return table_of(count_work())


def counts_with(extra_work: Callable[[str, str, Any], None]) -> Table:
    """Count, with `extra_work(operation, part, table or service)` at the place where a call first enters each part."""
    waiting: dict[str, str] = {}  # the operation, by the parts that it has yet to enter

    def announced(name: str, operation: operations.Operation) -> operations.Operation:
        def call(table: AsyncTable, number: int) -> Any:
            waiting.update(dict.fromkeys(PARTS, name))
            return operation.call(table, number)

        return operation._replace(call=call)

    def planted(part: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def enter(self: object, *arguments: Any, **options: Any) -> Any:
            if name := waiting.pop(part, None):
                extra_work(name, part, self)
            return method(self, *arguments, **options)

        return enter

    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.dict(OPERATIONS, {name: announced(name, op) for name, op in OPERATIONS.items()}))
        for part, (owner, methods) in ENTRANCES.items():
            for method in methods:
                stack.enter_context(mock.patch.object(owner, method, planted(part, getattr(owner, method))))
        return table_of(count_work())


def differences(table: Table, former: Table) -> Table:
    return {cell: count - former[cell] for cell, count in table.items() if count != former[cell]}


def test_no_count_is_above_the_table(counts: Table) -> None:
    limits = read_table(COUNTS)
    assert list(limits) == list(counts), "the table has other cells: run `python -m tests.work_counts --write`"
    require_no_rise(counts, limits)


def test_one_more_call_for_each_item_raises_its_cell_by_one_and_no_other(counts: Table) -> None:
    def call_for_each_item(name: str, *_: object) -> None:
        for _item in range(OPERATIONS[name].items):
            function_of_the_product()

    raised = counts_with(call_for_each_item)
    cells = [Cell(name, part, CALLS) for name, part in PATHS]
    assert differences(raised, counts) == dict.fromkeys(cells, 1)
    assert list(rises(raised, counts, MEASURES)) == [cell for cell in cells if counts[cell] * MARGIN < 1]


def test_the_first_call_beyond_the_margin_fails_in_each_path(counts: Table) -> None:
    def calls_beyond_the_margin(name: str, part: str, _: object) -> None:
        for _call in range(int(counts[Cell(name, part, CALLS)] * OPERATIONS[name].items * MARGIN) + 1):
            function_of_the_product()

    raised = counts_with(calls_beyond_the_margin)
    cells = [Cell(name, part, CALLS) for name, part in PATHS]
    with pytest.raises(AssertionError, match=r"`python -m tests\.work_counts --write`") as failure:
        require_no_rise(raised, counts, MEASURES)
    assert [cell for cell in counts if f"  {cell}: " in str(failure.value)] == cells
    one_fewer = {cell: raised[cell] - Decimal(1) / OPERATIONS[cell.operation].items for cell in cells}
    require_no_rise(raised | one_fewer, counts, MEASURES)


def test_one_more_message_or_operation_of_rocksdb_fails_in_each_path(counts: Table) -> None:
    def send_and_store(name: str, part: str, owner: Any) -> None:
        if part != REPLICAS:
            transport = owner.store.transport if part == CLIENT else owner._speeds
            assert transport.send(STORAGE_NODES[0], Ping())
            return
        assert owner._node.transport.send(STORAGE_NODES[owner.number - 1], Ping())
        database = owner._life_cycle.rocks._db
        for _ in range(OPERATIONS[name].items):
            database.get(NO_ROW)
            database.delete(NO_ROW)
        database.flush_wal(True)

    raised = counts_with(send_and_store)
    for_each_call = [Cell(name, part, SENT) for name, part in PATHS]
    for_each_call += [Cell(name, REPLICAS, FLUSHES) for name in OPERATIONS]
    planted = {cell: Decimal(1) / OPERATIONS[cell.operation].items for cell in for_each_call}
    planted |= {Cell(name, REPLICAS, measure): Decimal(1) for name in OPERATIONS for measure in (READS, WRITES)}
    assert {cell: more for cell, more in differences(raised, counts).items() if cell.measure != CALLS} == planted
    assert set(rises(raised, counts)) >= {cell for cell, more in planted.items() if more > counts[cell] * MARGIN}


@pytest.mark.medium
def test_the_command_counts_the_same_in_a_process_with_other_hashes(counts: Table) -> None:
    environment = os.environ | {"PYTHONHASHSEED": "1", "PYTHONASYNCIODEBUG": "1"}
    command = [sys.executable, "-m", "tests.work_counts"]
    ended = subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, text=True)
    assert ended.stdout.startswith(text_of(counts, beside=read_table(RELEASE_COUNTS))), ended.stderr


def test_a_table_is_read_as_it_was_written(counts: Table, tmp_path: Path) -> None:
    (path := tmp_path / "counts.txt").write_text(text_of(counts))
    assert read_table(path) == counts
