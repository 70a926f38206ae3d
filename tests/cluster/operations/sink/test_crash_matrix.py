"""A run of the sink may end between any two of its steps, or go on when it should not: nothing is lost or left over."""

from __future__ import annotations

import pytest
from crash_matrix.kills import KILLS, STORE_KILLS, kill_matrix
from crash_matrix.steps import ACCIDENTS, ENDED, crash_matrix
from servers.minio_server import Minio, S3Server


@pytest.mark.full
def test_after_a_crash_at_any_step_everything_is_readable_and_the_next_run_leaves_no_garbage() -> None:
    rows = list(crash_matrix(every=8))
    assert [row for row in rows if row.wrong] == []
    ended = [row for row in rows if row.accident == ENDED]
    assert len(ended) > 30, "every step of the run"
    assert {row.accident for row in rows} == set(ACCIDENTS)
    done = {row.what for row in rows}
    assert {"write the record", "check the epoch", "write links", "fence buckets", "remove files"} <= done
    assert "write merged links" in done
    assert {f"copy to cold-0-{replica}, last piece" for replica in range(3)} <= done
    orphans = [row for row in ended if row.orphans]
    assert orphans, "some crashes leave files that were never linked, and the next run counts them"
    assert all(row.orphans <= row.left for row in orphans)
    assert all(row.fenced for row in rows if row.accident == "paused" and row.step > 2)


@pytest.mark.full
def test_a_sink_that_is_killed_at_any_named_step_loses_nothing_and_the_next_one_cleans_up() -> None:
    rows = list(kill_matrix())
    assert [row for row in rows if row.wrong] == []
    assert [(row.what, row.when) for row in rows if row.killed] == KILLS
    assert sum(row.orphans for row in rows) >= 3
    assert all(row.rows for row in rows if row.what in ("check the epoch", "copy to cold-0-0"))


@pytest.mark.full
def test_on_a_real_object_store_no_accident_at_a_step_that_changes_it_loses_or_leaves_anything(
    s3_server: S3Server,
) -> None:
    steps = ["PutMarker", "fence buckets", "remove files", "copy to cold-0-0, last piece"]
    steps += ["write links", "write merged links"]
    rows = list(crash_matrix(every=3, minio=s3_server, only=steps))
    assert [row for row in rows if row.wrong] == []
    assert ({row.what for row in rows}, {row.accident for row in rows}) == (set(steps), set(ACCIDENTS))


@pytest.mark.full
def test_on_a_real_object_store_a_sink_that_is_killed_loses_nothing_and_the_next_one_cleans_up(minio: Minio) -> None:
    rows = list(kill_matrix(STORE_KILLS, minio))
    assert [row for row in rows if row.wrong] == []
    assert [(row.what, row.when) for row in rows if row.killed] == STORE_KILLS
