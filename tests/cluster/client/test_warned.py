"""Warnings about appends that land far ahead."""

from __future__ import annotations

import warnings
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from clusters.sync_tiers import blocking_tiers


def test_an_append_behind_an_item_some_days_ahead_warns_and_its_advice_helps(tmp_path: Path) -> None:
    with blocking_tiers(tmp_path) as tiers, warnings.catch_warnings():
        warnings.simplefilter("error")
        table = tiers.table()
        second = table.policy.per_second
        now = datetime.now(UTC)
        soon, later = ((now + timedelta(days=days)).date() for days in (3, 4))
        table.put_many([("alice", soon, b"x"), ("bob", soon, b"x")])
        table.put("carol", (int(now.timestamp()) + 3_600) * second, b"by a clock that is an hour ahead")
        table.append("carol", b"x")
        table.append("alice", b"as it was asked for", timestamp=soon)
        table.append_many([("carol", b"x"), ("bob", b"x", later)])
        with pytest.warns(UserWarning, match=rf"'alice'.* is {soon}.*delete_range\(owner, after=now\)"):
            table.append("alice", b"x")
        table.append("alice", b"once for each timeline")
        with pytest.warns(UserWarning, match=rf"'bob'.* is {later}") as found:
            table.append_many([("carol", b"x"), ("bob", b"x"), ("bob", b"x")])
        assert len(found) == 1
        table.delete_range("alice", after=now)
        assert table.append("alice", b"x").timestamp < (now.timestamp() + 86_400) * second
