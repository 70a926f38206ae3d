"""A `work.key` is remembered for as long as its work can come again, and no longer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest
import timetier
from support.waiting import TIMEOUT_S, until
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.api.client.sync_store import run_script
from timetier.cluster.model.timelines.holds import Hold, holds_in
from timetier.cluster.model.timelines.id_kinds import KEYED, listed_aliases
from timetier.cluster.model.timelines.packed_items import Item

from .test_keys_and_erasure import connect

pytestmark = pytest.mark.medium
GROUPS = ("abandoned", "removed", "reset")


@pytest.fixture
def local(outside_ray: None) -> Iterator[timetier.LocalStore]:
    with timetier.local(config={"buckets": 64, "sink": {"every": None}}) as store:
        yield store


@pytest.mark.parametrize("way", ["direct", "a worker's token", "another token"])
def test_a_key_lasts_until_its_work_cannot_come_again(local: timetier.LocalStore, way: str) -> None:
    orders, keys = local.table("orders"), dict[Any, timetier.OnceKey]()
    orders.append_many([("done", b""), ("waits", b"")])
    for group in GROUPS:
        with orders.consume(group, concurrency=2, timeout_s=TIMEOUT_S) as consumer:
            for work in [next(consumer), next(consumer)]:
                keys[group, work.owner] = work.key(work.changes[0])
                if work.owner == "done":
                    work.done()
    verbs = ["consume"] if way == "a worker's token" else []
    with nullcontext(local) if way == "direct" else connect(local, "app", ("*",), *verbs) as store:

        def charge(*work: str) -> int:
            return store.table("charges").append("/".join(work), b"", idempotency_key=keys[work]).version

        def have_expired(*works: tuple[str, str]) -> bool:
            local.advance_clock("2h")
            return min(charge(*work) for work in works) > 1

        assert [charge(*work) for work in keys] == [1] * len(keys)
        local.advance_clock("3d")
        until(lambda: have_expired(*[(group, "done") for group in GROUPS]), "the keys of finished work have expired")
        assert [charge(group, "waits") for group in GROUPS] == [1, 1, 1]

        run_script(local, lambda view: Group(view, "orders", "removed").remove())
        run_script(local, lambda view: Group(view, "orders", "reset").reset("all"))
        until(lambda: have_expired(("removed", "waits"), ("reset", "waits")), "those of former groups have expired")
        assert charge("abandoned", "waits") == 1


def test_a_hold_outlasts_the_restore_of_its_group() -> None:
    hold, record = Hold(b"timeline", b"position", 5, b"record", "0123"), Item(0, b"\x92\xa60123.r\xc2", b"", 1, 0)
    assert hold.ended_us(Item(0, (4).to_bytes(8), b"", 1, 70), record, now_us=99) is None
    assert hold.ended_us(Item(0, (5).to_bytes(8), b"", 1, 70), record, now_us=99) == 70


def test_the_pieces_of_a_hold_stay_what_receipts_on_disk_have() -> None:
    hold = Hold(b"timeline", b"position", 5, b"record\0", "0123")
    assert hold.listed().hex() == (
        "f70695c40874696d656c696e65c40870f7066f736974696f6e05c4077265636ff706726400a430313233010000000000"
    )
    assert holds_in([KEYED.ljust(16), *listed_aliases([KEYED.ljust(16) + hold.listed()])]) == {hold}
