"""`Table.write` keeps every row or says which it does not, directly and through a gateway."""

from __future__ import annotations

from datetime import datetime
from random import Random

import pytest
from timetier import Expired, Put, Rejected
from timetier.cluster.api.client import bulk_writes, owner_sort

from .checked import checked
from .cluster import Shape
from .model import DAY_S, START_S
from .over_http import both_ways
from .rows import some_rows

NOW_MS = START_S * 1_000
OLD_MS = NOW_MS - 30 * DAY_S * 1_000


@both_ways
def test_rows_by_the_model(over_http: bool) -> None:
    random, payments = Random(1), [("a", NOW_MS, value) for value in (b"12.00", b"3.50", b"3.50", b"7.20")]
    with checked(Shape(over_http=over_http)) as api:
        for repeats in (None, "all", "all", "last"):
            api.write("expiring", payments, repeats)
        api.write("expiring", [("b", NOW_MS, b""), ("b", datetime(2024, 3, 18, 9), b"")])
        for _ in range(40):
            rows, options = some_rows(random, ["a", "b"], [NOW_MS, NOW_MS, NOW_MS + 1, OLD_MS, START_S])
            api.write("expiring", rows, **options)
            for owner in "ab":
                api.timeline("expiring", owner, 1, limit=100)


@both_ways
@pytest.mark.parametrize("sort", [False, True])
def test_all_rows_before_an_expired_one_are_written(
    monkeypatch: pytest.MonkeyPatch, over_http: bool, sort: bool
) -> None:
    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 7)
    monkeypatch.setattr(owner_sort, "SAMPLE_ROWS", 8)
    # The sort brings the later bad row first.
    rows = [Put(f"o{at % 4}", (OLD_MS if at in (23, 36) else NOW_MS) + at, b"") for at in range(41)]
    with checked(Shape(over_http=over_http)) as api:
        table = api.store.table("expiring")

        def stored() -> set[int]:
            return {item.timestamp - NOW_MS for owner in range(4) for item in table.iterate(f"o{owner}")}

        for first, bad in ((0, 23), (24, 36)):
            with pytest.raises(Expired, match=f"^row {bad - first}: .*timestamp={OLD_MS + bad}") as caught:
                table.write(rows[first:], sort=sort)
            assert vars(caught.value)["written"] == bad - first
            assert stored() >= set(range(first, bad))
        assert table.write(rows[37:]) == 4
        assert stored() == set(range(41)) - {23, 36}
        api.model.timelines.clear()


@both_ways
def test_a_keyed_call_that_sets_rows_aside_can_be_repeated(monkeypatch: pytest.MonkeyPatch, over_http: bool) -> None:
    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 4)
    rows = [Put("ab"[at % 2], (OLD_MS if at in (2, 5) else NOW_MS) + at, b"") for at in range(9)]
    with checked(Shape(over_http=over_http)) as api:
        table, versions = api.store.table("expiring"), []
        for _ in range(2):
            errors: list[Rejected] = []
            assert table.write(rows, rejects=errors.append, idempotency_key="job") == 7
            assert [(type(one), one.row, one.record["timestamp"]) for one in errors] == [
                (Expired, 2, OLD_MS + 2),
                (Expired, 5, OLD_MS + 5),
            ]
            versions.append([page.version for page in table.timelines(["a", "b"])])
        assert versions[0] == versions[1]
        assert table.count("a") + table.count("b") == 7
        with pytest.raises(Expired, match=r"^row 2"):
            table.write(repaired := [row._replace(owner="c") for row in rows[:4]], idempotency_key="other")
        repaired[2] = Put("c", NOW_MS + 2, b"")
        assert table.write(repaired, idempotency_key="other") == table.count("c") == 4
        api.model.timelines.clear()
