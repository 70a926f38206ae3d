"""In a table of times, a number that reads as a year or a date bounds no deletion and no command."""

from __future__ import annotations

from typing import Any

import pytest
import timetier
from timetier import Batch, InvalidRequest
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.medium

BOUNDS: list[dict[str, Any]] = [{"since": 2024}, {"after": 20240115}, {"before": 20240115093000}]


def test_no_interface_takes_a_date_for_a_time_in_1970(tmp_path, outside_ray, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)  # commands change it
    config = {"buckets": 64, "tables": {"steps": {"timestamps": "numbers"}}}
    with timetier.local(tmp_path / "data", config=config) as store:
        store.table("t").put("ann", "2020-06-01", b"x")
        url, token = store.gateway()
        with timetier.connect(url, token=token) as remote:
            for table, steps in ((one.table("t"), one.table("steps")) for one in (store, remote)):
                for bound in BOUNDS:
                    with pytest.raises(InvalidRequest, match="reads as a date"):
                        table.delete_range("ann", **bound)
                    with pytest.raises(InvalidRequest, match="reads as a date"):
                        table.apply("ann", Batch().delete_range(**bound))
                for exact in (0, (2024, ""), "1970-01-01T00:00:00.002024Z"):
                    table.delete_range("ann", before=exact)
                steps.put_many([("ann", 2023, b""), ("ann", 2024, b"")])
                steps.delete_range("ann", since=2024)
                assert steps.count("ann") == 1
        for line in (
            "delete ann --table t --since 20240115",
            "timeline ann --table t --before 2024",
            "export t - --before 20240115",
            "export t - --written-since 20240115",
            "sink --before 20240115",
        ):
            assert run_command(commands, [*line.split(), "--data-dir", str(store.folder)]) == 1, line
            assert "reads as a date" in capsys.readouterr().err
        assert store.table("t").count("ann") == 1
