"""The text of `timetier demo`, and its prefix in an object store. The CI runs the demo itself."""

from __future__ import annotations

import dataclasses

import pytest
from servers.faulty_proxy import Proxy
from servers.minio_server import RIGHTS, Minio
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.cluster.model.timelines.ages import BINS
from timetier.jobs.commands.common import progress, run_command
from timetier.jobs.demo import DemoReport, demo, own_prefix, report_text, timed

REPORT = DemoReport(
    events=1_000,
    events_loaded=1_000,
    cold_read_p50_us=1_234,
    step_seconds={"loading": 12.3},
    killed=["storage-0-1", "cold-0-2"],
    data_up_to_age=[1.0] * BINS,
    reads_up_to_age=[1.0] * BINS,
)


def test_the_text_has_units_instead_of_field_names_and_ends_with_the_verdict() -> None:
    text = report_text(REPORT)
    assert "median 1.23 ms" in text
    assert ["loading", "12.3"] in [line.split() for line in text.splitlines()]
    assert "_" not in text
    assert text.splitlines()[-1] == "The demo passed: all 1,000 items were read back unchanged."


def test_the_times_of_the_steps_leave_no_time_out() -> None:
    now = 100.0
    seconds: dict[str, float] = {}
    step = timed(progress, seconds, lambda: now)
    for name in ("first", "second"):
        now += 1
        with step(name):
            now += len(name)
    assert list(seconds.items()) == [("first", 6.0), ("second", 7.0)]


@pytest.mark.parametrize(
    ("report", "words"),
    [
        (dataclasses.replace(REPORT, lost=2), "lost: 2"),
        (dataclasses.replace(REPORT, different=3), "different: 3"),
        (dataclasses.replace(REPORT, events_loaded=996), "neither loaded nor rejected: 4"),
    ],
)
def test_a_failed_demo_says_why(report: DemoReport, words: str) -> None:
    verdict = report_text(report).splitlines()[-1]
    assert not report.passed
    assert verdict.startswith("The demo FAILED") and words in verdict


@pytest.mark.parametrize(
    ("options", "words"),
    [(["--cold-region", "r"], "go with --cold-url"), (["--cold-url", "s3://key:hidden@b/p"], "without credentials")],
)
def test_a_wrong_object_store_is_refused(options: list[str], words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(demo, options) == 2
    told = capsys.readouterr().err
    assert words in told and "hidden" not in told


def test_a_right_that_the_servers_policy_lacks_is_named_before_anything_starts(
    minio: Minio, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    right = "s3:ListBucket"
    keys = minio.keys_with(set(RIGHTS) - {right})
    for name, value in keys.items():
        monkeypatch.setenv(name, value)
    options = ["--cold-url", minio.new_url(), "--cold-endpoint", minio.endpoint, "--cold-region", minio.region]
    assert run_command(demo, options) == 1
    (told,) = capsys.readouterr().err.splitlines()
    assert [one for one in RIGHTS if one in told] == [right]
    assert not any(value in told for value in keys.values())


@pytest.mark.parametrize("keep", [False, True])
def test_only_the_demos_own_objects_are_removed_also_after_an_error(minio: Minio, keep: bool) -> None:
    url = minio.new_url()
    minio.put(f"{url}/group-0/of-another.arrow", b"x")
    with (
        pytest.raises(KeyboardInterrupt),
        own_prefix(ObjectPrefix(url, minio.endpoint, minio.region), keep=keep) as own,
    ):
        for key in ("owner-1.json", "group-0/a.arrow"):
            minio.put(f"{own.url}/{key}", b"x")
        raise KeyboardInterrupt
    assert len(minio.objects(own.url)) == 2 * keep
    assert minio.get(f"{url}/group-0/of-another.arrow") == b"x"


def test_a_prefix_that_can_not_be_removed_is_named(
    minio: Minio, minio_proxy: Proxy, capsys: pytest.CaptureFixture[str]
) -> None:
    with own_prefix(ObjectPrefix(minio.new_url(), minio_proxy.endpoint, minio.region), keep=False) as own:
        minio_proxy.fail("deny")
    assert f"remove {own.url} yourself" in capsys.readouterr().err
