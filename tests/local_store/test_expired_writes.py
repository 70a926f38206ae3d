"""Old items in a local store: through its calls, its gateway and `timetier load`."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import timetier
from support.local_stores import local_in_this_process
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.rows import Columns

OLD = datetime.now(UTC) - timedelta(days=100)


@pytest.fixture
def store(tmp_path):
    """Its table `t` has the horizon of a retention of 30 days, and still has that retention."""
    with local_in_this_process(tmp_path / "data", {"buckets": 64}) as opened:
        opened.table("t").put_many([("ann", OLD, b"expires"), ("ann", datetime.now(UTC), b"stays")])
        opened.set_policy("t", retention="30d")
        opened.sink()
        yield opened


@pytest.mark.medium
def test_the_name_of_a_dropped_table_takes_old_items_again(store: timetier.LocalStore) -> None:
    assert store.drop_table("t") == (1, None)
    store.table("t").put("ann", OLD, b"again")
    store.table("t").put("ann", 0, b"state")
    assert [item.value for item in store.table("t").iterate("ann")] == [b"again", b"state"]


@pytest.mark.medium
def test_a_load_rejects_only_the_rows_below_the_horizon_until_the_sink_has_run(
    store: timetier.LocalStore, tmp_path: Path
) -> None:
    def load(*, dry_run: bool = False) -> tuple[int, int, int]:
        report = load_file(store.table("t"), tmp_path / "in.csv", Columns("who", "day", (), None), dry_run=dry_run)
        return report.loaded, report.expired, report.rejected

    days = [(OLD + timedelta(days=days)).date() for days in (0, 1, 90, 91, 92)]
    (tmp_path / "in.csv").write_text("who,day,total\n" + "".join(f"bob,{day},5\n" for day in days))
    store.set_policy("t", retention=None)
    assert load(dry_run=True) == load() == (3, 0, 2)
    store.sink()
    assert load() == (2, 0, 0)
    assert (store.table("t").count("bob"), store.table("t").count("ann")) == (5, 1)


@pytest.mark.medium
def test_a_gateway_refuses_with_a_code_that_released_clients_know(store: timetier.LocalStore) -> None:
    access = store.gateway()
    with timetier.connect(access.url, token=access.token) as remote, pytest.raises(timetier.Expired) as caught:
        remote.table("t").put("ann", 0, b"state")
    assert caught.value.expired_before > OLD.timestamp() * 1e6
    body = json.dumps({"items": [{"owner": "ann", "timestamp": "0", "value": ""}]}).encode()
    headers = {"Authorization": f"Bearer {access.token}", "Content-Type": "application/json", "If-Match": '"1"'}
    with pytest.raises(HTTPError) as refused:
        build_opener(ProxyHandler({})).open(Request(f"{access.url}/v1/tables/t/put", body, headers))
    with refused.value as response:
        problem = json.load(response)
    assert (refused.value.code, problem["code"], "expired_before" in problem) == (422, "rejected", True)
