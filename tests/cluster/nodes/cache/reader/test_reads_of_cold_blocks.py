"""Strong reads of items in cold blocks, in the model of `storage_model.py`: damage, absent nodes, costs."""

from __future__ import annotations

from typing import Any, cast

import msgspec
import pytest
from fakes.model_reader import ModelReader, T, assert_true
from fakes.storage_model import DEAD, PAUSED, WINDOW, ModelGroup, topology
from support.read_answers import item_of, values_of
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import PUT, AskNewestRows, AskVersions, BlockRead, Check, Failure
from timetier.cluster.model.placement.address import Address
from timetier.cluster.model.placement.routing import Routing
from timetier.cluster.nodes.cache.pages.page import TimelineRows, merge
from timetier.cluster.nodes.cache.reader import merged_range as hot_cold
from timetier.cluster.nodes.cache.reader.requests import ItemAnswer, PageAnswer, StepResult


def sunk(bench: ModelReader, items: int = 10) -> None:
    """`items` items of the first window, in blocks, evicted everywhere."""
    for timestamp in range(items):
        bench.world.put(T, timestamp, b"%d" % timestamp)
    bench.world.sink_on_all(T, 0, block_rows=100)


@pytest.mark.parametrize("lies", [False, True])
def test_a_flipped_bit_is_noticed_and_the_right_bytes_come_from_the_next_replica(lies: bool) -> None:
    for position in range(3):
        bench = ModelReader()
        sunk(bench)
        bad = bench.world.cold[position]
        (file,) = bad.files
        offset = bench.world.windows[T][0].refs[0].offset
        bad.files[file][offset + 100] ^= 1
        bad.lies = lies
        assert values_of([item_of(bench.item(4))]) == [b"4"]
        page = bench.page(limit=10)
        assert [item.timestamp for item in page.items.unpacked()] == list(range(9, -1, -1))
        if bench.world.sent and bench.sent(BlockRead)[0] == bad.name:
            assert bench.reader.counters.totals["crc_failures"] == 1


@pytest.mark.parametrize("state", [DEAD, PAUSED])
def test_a_cold_node_that_is_away_is_passed_over(state: str) -> None:
    for position in range(3):
        bench = ModelReader()
        sunk(bench)
        bench.world.cold[position].state = state
        assert values_of([item_of(bench.item(4))]) == [b"4"]


def test_a_read_from_cold_blocks_waits_once_for_a_machine_that_has_a_replica_and_the_first_cold_node() -> None:
    """Else a machine that is cut off costs it an attempt in each tier, which is more than its caller waits."""
    shape = topology()
    for position in range(3):
        bench = ModelReader()
        sunk(bench)
        hosts = {name: f"machine {name[-1]}" for name in shape.node_names()}
        addresses = {name: Address(name, host=host) for name, host in hosts.items()}
        bench.reader.update(Routing(msgspec.structs.replace(shape, epoch=2, addresses=addresses)))
        bench.world.replicas[position].state = bench.world.cold[position].state = PAUSED
        began = bench.world.now
        assert values_of([item_of(bench.item(4))]) == [b"4"]
        assert bench.world.now - began < 1.5 * bench.reader.settings.attempt_timeout_s


def test_a_block_that_is_damaged_everywhere_is_an_error_that_names_it_and_spares_other_reads() -> None:
    bench = ModelReader()
    sunk(bench)
    bench.world.put(T, 50, b"hot")
    ref = bench.world.windows[T][0].refs[0]
    for node in bench.world.cold:
        node.files[ref.file][ref.offset + 50] ^= 4
    damaged, good, page = bench.item_read(4), bench.item_read(50), bench.page_read(limit=1)
    bench.run(damaged, good, page)
    assert isinstance(damaged.answer, Corrupt)
    assert ref.file in str(damaged.answer) and str(ref.offset) in str(damaged.answer)
    assert isinstance(good.answer, ItemAnswer) and values_of([item_of(good.answer)]) == [b"hot"]
    assert isinstance(page.answer, PageAnswer) and values_of(page.answer.items.unpacked()) == [b"hot"]


def test_a_link_whose_file_a_later_generation_replaced_starts_the_read_over() -> None:
    bench = ModelReader()
    sunk(bench)
    old = bench.world.windows[T][0].refs[0].file
    bench.world.put(T, 4, b"late")
    window = bench.world.sink(T, 0)
    second, third = bench.order()[1:]
    for number in (second, third):
        bench.world.apply_link(number, T, window)
    for node in bench.world.cold:
        del node.files[old]
    read = bench.item_read(5)
    bench.run(read, other := bench.item_read(4))
    assert_true(bench.world, read, 11)
    assert_true(bench.world, other, 11)


def test_a_file_that_is_gone_for_good_is_reported_as_corrupt() -> None:
    bench = ModelReader()
    sunk(bench)
    for node in bench.world.cold:
        node.files.clear()
    read = bench.item_read(5)
    bench.run(read)
    assert isinstance(read.answer, Corrupt) and "file-1" in str(read.answer)


def test_a_block_that_is_ahead_of_its_replica_is_never_mixed_with_older_rows() -> None:
    bench = ModelReader()
    world = bench.world
    world.answers_ahead = True
    first, second, third = bench.order()
    world.put(T, 1, b"old")
    world.put(T, 2, b"old")
    read = bench.page_read()
    script = bench.reader.batch([read])
    calls = next(script)
    assert isinstance(calls, list) and [type(call.message) for call in calls] == [Check, AskVersions]
    versions = world.call(calls[1])  # both replicas say version 2, but between their answers ...
    world.write(T, [(PUT, item_key(1), b"new"), (PUT, item_key(50), b"new")], learners=(second, third))
    world.apply_link(first, T, world.sink(T, 0))  # ... the first gets a link to blocks of version 3
    checked = world.call(calls[0])
    step = finish(script, [checked, versions], world)
    while step.then:
        step = world.drive(step.then[0].script)
    assert_true(world, read, 2)
    assert isinstance(read.answer, PageAnswer) and read.answer.version == 3


def finish(script: Any, results: list[Any], world: ModelGroup) -> StepResult:
    """Go on with a script whose first effect was carried out by hand."""
    try:
        effect = script.send(results)
    except StopIteration as stop:
        return cast(StepResult, stop.value)
    return finish(script, world.carry_out(effect), world)


def test_blocks_are_read_once_and_only_as_far_as_needed() -> None:
    bench = ModelReader()
    for timestamp in range(60):
        bench.world.put(T, timestamp)
    for start in range(0, 60, WINDOW):
        bench.world.sink_on_all(T, start, block_rows=100)
    bench.page(limit=5)
    assert len(bench.sent(AskNewestRows)) == 1
    bench.item(3)
    bench.item(4)
    assert len(bench.sent(BlockRead)) == 1


def sparse(bench: ModelReader, counts: list[int]) -> None:
    """So many items in each window from the first one on, all of them in blocks."""
    for number, count in enumerate(counts):
        for at in range(count):
            bench.world.put(T, number * WINDOW + at)
        bench.world.sink_on_all(T, number * WINDOW, block_rows=100)
    bench.world.sent.clear()


def test_a_page_of_items_that_are_far_apart_reads_several_blocks_at_once_and_no_more_than_it_needs() -> None:
    bench = ModelReader()
    sparse(bench, [1] * 40)
    began = bench.world.now
    page = bench.page(limit=20)
    assert [item.timestamp for item in page.items.unpacked()] == [at * WINDOW for at in range(39, 19, -1)]
    assert len(bench.sent(BlockRead)) == 20
    assert bench.world.now - began < 4 * 0.0005, "a round trip takes half a millisecond, and one goes to the versions"


def test_blocks_are_read_side_by_side_also_if_their_links_expect_no_rows() -> None:
    bench = ModelReader()
    sparse(bench, [1] * 40)
    for window in bench.world.windows[T].values():
        window.refs[0].rows = 0
    began = bench.world.now
    assert len(bench.page(limit=20).items.unpacked()) == len(bench.sent(BlockRead)) == 20
    assert bench.world.now - began < 5 * 0.0005


@pytest.mark.parametrize("harm", ["damaged", "missing", "away"])
def test_a_block_that_is_read_ahead_in_vain_costs_a_page_that_does_not_need_it_nothing(harm: str) -> None:
    bench = ModelReader()
    sparse(bench, [3, 5, 1])
    ref = bench.world.windows[T][0].refs[0]
    for node in bench.world.cold:
        if harm == "damaged":
            node.files[ref.file][ref.offset + 50] ^= 4
        elif harm == "missing":
            del node.files[ref.file]
    if harm == "away":
        answer = bench.world.cold_answer
        away = Failure("Unavailable", "disk 1 is failed", {"reason": "disk"})
        bench.world.cold_answer = lambda node, message: (  # type: ignore[method-assign]
            away if isinstance(message, BlockRead) and message.file == ref.file else answer(node, message)
        )
    began = bench.world.now
    page = bench.page(limit=5)
    assert [item.timestamp for item in page.items.unpacked()] == [20, 14, 13, 12, 11]
    assert bench.world.now - began < 0.01
    read = bench.page_read(limit=9)
    bench.run(read)
    assert isinstance(read.answer, Unavailable if harm == "away" else Corrupt)


def test_a_long_page_over_many_windows_is_put_together_once(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = ModelReader()
    sparse(bench, [WINDOW - 1] * 30)
    merged: list[int] = []

    def counting(hot: TimelineRows, cold: list[TimelineRows], **more: Any) -> TimelineRows:
        merged.append(sum(map(len, cold)))
        return merge(hot, cold, **more)

    monkeypatch.setattr(hot_cold, "merge", counting)
    assert bench.page(limit=250).items.count == 250
    assert sum(merged) < 2 * 30 * WINDOW


def test_a_read_of_many_cold_items_shares_the_blocks() -> None:
    bench = ModelReader(budget_bytes=0)
    sunk(bench)
    reads = [bench.item_read(timestamp) for timestamp in range(10)]
    bench.run(*reads)
    assert len(bench.sent(BlockRead)) == 1
    for read in reads:
        assert_true(bench.world, read, 10)
