"""Pages show what the cluster reports, as text."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest
from support.statuses import actor_status, alarm_about, probed, status_with
from timetier.cluster.access.explain.explanation import AGREES, ErasureView, Explanation, ReplicaView, WindowView
from timetier.cluster.base.status.backups import LoggedBackup
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.base.status.consumers import unmeasured
from timetier.cluster.base.status.summary import headline
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.operations.admin.disk_use import DiskUse
from timetier.cluster.operations.admin.tiers import Survey, TableTiers
from timetier.cluster.operations.dashboard.charts import line_chart, milliseconds, rate
from timetier.cluster.operations.dashboard.history import HOUR, History
from timetier.cluster.operations.dashboard.jobs import jobs, next_job, next_sink
from timetier.cluster.operations.dashboard.pages import memory, nodes, overview
from timetier.cluster.operations.dashboard.rendering import Renderer
from timetier.cluster.operations.dashboard.tiers import AGES, tiers, totals
from timetier.cluster.operations.dashboard.timeline import timeline
from timetier.jobs.commands.status import status_text

NASTY = "<script>alert(1)</script> \x1b[31m \u202e \"'&"
CONFIG = Config(default_table=TableConfig())
SHAPE = CONFIG.topology(cluster_id="c", namespace="test", epoch=1, addresses={}, secret="")
DAY_US = 86_400_000_000


def cluster(**changes: Any) -> ClusterStatus:
    router = {"node": "router", "state": "serving", "pid": 1, "runs": [], "sink": {"schedule": "", "next_at": None}}
    names = ["storage-0-0", "storage-0-1", "storage-0-2", "cache-0-0", "cold-0-0"]
    nodes = [actor_status(name, tier=name.split("-")[0], figures={}) for name in names]
    return status_with(**{"router": router, "nodes": nodes, **changes})


def frame(found: ClusterStatus, /, **content: Any) -> dict[str, Any]:
    about = {"namespace": "test", "page": "./", "span": HOUR, "is_well": True, "as_of": "12:00", "problem": ""}
    return {**about, "headline": headline(found), "alarms": found["alarms"], "refresh_s": 10, **content}


@pytest.mark.parametrize(
    ("changes", "wanted"),
    [
        ({}, "All is well: 5 of 5 nodes work."),
        ({"alarms": [{"actor": "sink", "alarm": "late"}]}, "All data can be read and written, but 1 thing needs"),
        (
            {"outages": [{"fails": "calls", "actors": ["storage group 0"], "everywhere": False}]},
            "Part of the data can't be",
        ),
        ({"state": "down"}, "No cluster is running."),
    ],
)
def test_one_sentence_tells_the_state(changes: dict[str, Any], wanted: str) -> None:
    assert headline(cluster(**changes)).startswith(wanted)


def measured() -> Survey:
    """A million items: a quarter is a week old and read, the rest two years old and not."""
    items = [0, 0, 250_000, 0, 0, 0, 0, 0, 0]
    old = [0, 0, 0, 0, 0, 0, 750_000, 0, 0]
    table = TableTiers(NASTY, 1_000_000, SHAPE.buckets)
    table.storage_items, table.storage_bytes = items, [100 * count for count in items]
    table.cold_items, table.cold_raw_bytes, table.cold_bytes = old, [100 * count for count in old], old
    table.reads_day = items
    storage = DiskUse(total=6_000_000, items=3_000_000, log=1_000_000, rest=2_000_000, assumed=[NASTY])
    return Survey(0, True, [table], storage=storage, cold=DiskUse(total=2_250_000, items=2_250_000))


def explained(**changes: Any) -> Explanation:
    found = Explanation(
        table=NASTY,
        owner=NASTY.encode(),
        asked_at_us=0,
        bucket=1,
        storage_group=0,
        cold_group=0,
        version=7,
        proven=True,
        open_entry=None,
        wiped_version=0,
        horizon=None,
        per_second=1_000_000,
        cold_after=30 * DAY_US,
        window=30 * DAY_US,
        retention=0,
        replicas=[ReplicaView("storage-0-0", AGREES, 7, False, None, NASTY)],
        cache_nodes=[],
        windows=[WindowView(0, 30 * DAY_US, 5, 0, 0, 500, DAY_US, 2 * DAY_US, DAY_US, DAY_US)],
        windows_left_out=False,
        links=[],
        links_left_out=0,
        items=[],
    )
    return replace(found, **changes)


def test_texts_of_users_and_nodes_stay_text() -> None:
    found = cluster(alarms=[{"actor": NASTY, "alarm": NASTY, "advice": NASTY}])
    found["nodes"][0] |= {"reason": NASTY, "zone": NASTY}
    found["router"]["runs"] = [{"run": NASTY, "state": "failed", "errors": [NASTY]}]
    backup: LoggedBackup = {
        "name": NASTY,
        "place": NASTY,
        "error": NASTY,
        "state": "failed",
        "began_at": 0.0,
        "bytes": 0,
        "started_at": 0.0,
        "told_at": 1.0,
        "ended_at": 1.0,
    }
    renderer, history, prices = Renderer(), History(), CONFIG.prices
    todo = next_sink(found["router"], 0.0)
    for template, content in (
        ("overview.html", {**overview(found, history, HOUR, 0.0), "data": totals(measured(), prices, SHAPE, 0.0)}),
        (
            "overview.html",
            {**overview(found, history, HOUR, 0.0), "data": totals(None, prices, SHAPE, 0.0), "waits": NASTY},
        ),
        ("memory.html", memory(found, history, HOUR, 0.0)),
        ("tiers.html", tiers(measured(), prices, SHAPE, 0.0)),
        ("tiers.html", {**tiers(None, prices, SHAPE, 0.0), "waits": NASTY}),
        ("jobs.html", jobs(found, [backup], {"state": "none"}, {"state": "none"}, 0.0)),
        ("nodes.html", nodes(found, {}, {}, {})),
        ("timeline.html", {"table": NASTY, "owner": NASTY, "tables": [NASTY], "error": NASTY}),
        ("timeline.html", {"table": NASTY, "owner": NASTY, "tables": [], **timeline(explained(), 100 * DAY_US)}),
    ):
        page = renderer.render(template, frame(found, **{"next": todo, **content}))
        assert "<script>alert" not in page
        assert "&lt;script&gt;" in page
        assert not re.search("[\x00-\x08\x0b-\x1f\u202a-\u202e]", page)


@pytest.mark.medium
def test_nothing_that_an_alarm_is_about_has_a_tick() -> None:
    renderer, storage = Renderer(), ["storage-0-0", "storage-0-1", "storage-0-2"]
    concerned = {
        **dict.fromkeys(("storage-0-1", "slow storage-0-1", "erasure storage-0-1", "task storage-0-1/x"), storage[1:2]),
        **{one: ["cold-0-0"] for one in ("cold group 0", "erasure cold", "object store s3://b")},
        **dict.fromkeys(("processor", "environment"), storage[:1]),
        "storage group 0": storage,
        "sink": [],
    }
    for subject, names in concerned.items():
        found = cluster(alarms=[alarm_about(subject, "trouble")], object_stores=[{"group": 0, "url": "s3://b"}])
        found["nodes"][0] |= {"niceness": 5, "lost_environment": "gone"}
        found["router"]["runs"] = [{"run": "r", "state": "succeeded"}]
        page = renderer.render("nodes.html", frame(found, **nodes(found, {}, {}, {})))
        assert [name for name, row in re.findall(r'(?s)<tr id="(.*?)">(.*?)</tr>', page) if "✓" not in row] == names
        page = renderer.render("overview.html", frame(found, **overview(found, History(), HOUR, 0.0), data={}, next={}))
        assert re.findall(r'class="node bad" href="nodes#(.*?)"', page) == names
        content = jobs(found, [], {"state": "none"}, {"state": "none"}, 0.0)
        page = renderer.render("jobs.html", frame(found, **content, is_well=False))
        assert ("✓" not in page) == (subject in ("sink", "erasure cold"))
        assert re.findall(r"(?m)^(\S+) .*see the alarms", status_text(found)) == names


def test_an_unknown_lag_and_held_work_are_shown() -> None:
    found = cluster()
    lag = unmeasured("t", "g")
    lag["unknown"], lag["held_owners"] = "no majority", [{"owner": "<ann>", "held_s": 90.0}]
    found["router"]["consumers"] = [lag]
    content = jobs(found, [], {"state": "none"}, {"state": "none"}, 0.0)
    page = Renderer().render("jobs.html", frame(found, **content, is_well=False))
    assert "unknown: no majority" in page and "“&lt;ann&gt;” has not ended" in page


def test_the_last_round_of_scrubbing_of_each_replica_is_shown() -> None:
    found = cluster()
    found["nodes"][0]["storage_scrub"] = {"state": "running", "percent": 40, "last_ended_at": 1_750_000_000.0}
    found["nodes"][1]["storage_scrub"] = {"state": "waiting", "percent": None, "last_ended_at": None}
    content = jobs(found, [], {"state": "none"}, {"state": "none"}, 0.0)
    page = Renderer().render("jobs.html", frame(found, **content, is_well=False))
    assert "2025-06-15" in page and '<td data-name="now">waiting</td>' in page


def test_each_disk_has_its_latency() -> None:
    found = cluster()
    found["router"]["disk_probes"] = found["nodes"][0]["disk_probes"] = probed(0.002)
    found["nodes"][0]["disk_delays"] = [
        {"folder": "/data", "access": "flushes", "seconds": 2.0, "latency_s": 2.0, "slow_for_s": 9.0}
    ]
    found["nodes"][1]["state"] = "stalled"
    disks = [{"disk": n, "folder": f"/{n}", "state": "serving", "bytes": 0, "free_bytes": 0} for n in range(2)]
    probes = probed(0.008, folder="/0") + probed(0.3, folder="/1")
    found["nodes"][4] = actor_status("cold-0-0", disks=disks, disk_probes=probes)
    page = Renderer().render("nodes.html", frame(found, **nodes(found, {}, {}, {})))
    cells = [re.findall(r">([^<]+)</span>", cell) for cell in re.findall(r'"disk latency">(.*?)</td>', page)]
    assert cells == [["2 ms"], ["2 s"], ["hangs"], [], [], ["disk 0: 8 ms", "disk 1: 300 ms"]]


def test_tiers_are_told_by_age_and_with_their_costs() -> None:
    (table,) = tiers(measured(), CONFIG.prices, SHAPE, 0.0)["tables"]
    assert (table["young_reads"], table["young_data"]) == (1.0, 0.25)
    assert table["ripe"][0] == 0, "all in the storage tier are younger than 30 days"
    assert [row["age"] for row in table["rows"] if row["data_share"]] == [AGES[2], AGES[6]]
    costs = totals(measured(), CONFIG.prices, SHAPE, 0.0)["costs"]
    assert costs.all_in_memory > costs.all_in_storage > costs.disks


def text_of(template: str, survey: Survey, now_s: float) -> str:
    """Return the words of a page."""
    found = cluster()
    content = {**overview(found, History(), HOUR, now_s), **tiers(survey, CONFIG.prices, SHAPE, now_s)}
    page = Renderer().render(template, frame(found, next=next_sink(actor_status("router"), now_s), **content))
    return " ".join(re.sub("<[^>]*>", " ", page).split())


def test_pages_show_bytes_on_disk_with_their_age_and_the_saving_with_memory_apart() -> None:
    survey = measured()
    survey.tables[0].memory_bytes[0] = 10**9  # costs more than all disks
    survey.disks_at_us = 60_000_000
    text = text_of("overview.html", survey, 180.0)
    for words in ("21% saved", "counted 3 minutes ago", "measured 2 minutes ago", "Storage tier 6 MB", "log 1 MB"):
        assert words in text
    assert "3.00 USD a month, apart from the disks" in text
    text = text_of("tiers.html", survey, 180.0)
    for words in (
        "save at least 21%",
        "Counted 3 minutes ago",
        "measured 2 minutes ago",
        "6 MB 3 MB 1 MB 0 B 0 B 2 MB",
    ):
        assert words in text


def test_no_page_claims_a_saving_while_the_space_is_still_taken() -> None:
    survey = measured()
    survey.storage.total, survey.storage.to_free = 16_000_000, 10_000_000
    for template in ("overview.html", "tiers.html"):
        text = text_of(template, survey, 0.0)
        assert "No saving yet: space on the SSDs waits to be freed." in text
        assert "saved" not in text


def test_an_old_item_of_the_storage_tier_may_sink() -> None:
    survey = measured()
    survey.tables[0].storage_items = [0, 0, 0, 10, 20, 0, 0, 0, 0]  # up to a month old, up to a quarter
    survey.tables[0].old_items = 20
    (table,) = tiers(survey, CONFIG.prices, SHAPE, 0.0)["tables"]
    assert (table["ripe"][0], table["young"][0]) == (20, 10)


def test_the_next_run_of_the_sink_is_told() -> None:
    sink = {"schedule": "every 1 day", "next_at": 7_200.0}
    running = {"run": "a", "state": "running", "done": 25, "total": 100, "rows": 7}
    assert next_sink(actor_status("router", sink=sink, runs=[]), 0.0)["value"] == "The sink runs in 2 hours"
    assert next_sink(actor_status("router", sink=sink, runs=[running]), 0.0)["share"] == 0.25
    assert "by hand" in next_sink(cluster()["router"], 0.0)["value"]
    assert "unknown" in next_job(actor_status("router", "unreachable"), 0.0)["value"]
    for at_s, wanted in ((60.0, "A backup runs in 1 minute"), (9_000.0, "The sink runs in 2 hours")):
        backup = {"schedule": "every so often", "next_at": at_s, "running": ""}
        assert next_job(actor_status("router", sink=sink, backup=backup), 0.0)["value"] == wanted


def test_a_run_shows_the_time_of_its_work_and_that_it_has_only_rewritten_blocks() -> None:
    found = cluster()
    found["router"]["runs"] = [
        {"run": "a", "state": "succeeded", "started_at": 1.0, "ended_at": 6.0, "seconds": 1.31, "rows": 0},
        {"run": "b", "state": "failed"},
    ]
    found["router"]["runs"][0] |= {"raw_bytes": 1_080_000, "cold_bytes": 249_000}
    page = Renderer().render("jobs.html", frame(found, **jobs(found, [], {"state": "none"}, {"state": "none"}, 9.0)))
    for words in ("1.3 s", "5 seconds with the start of its job", "only rewritten", '"items moved">unknown'):
        assert words in page


def test_reads_before_a_restart_are_not_denied() -> None:
    survey = measured()
    survey.tables[0].reads_day = [0] * len(AGES)
    survey.disks_at_us = 60_000_000
    assert "No read was counted since the start" in text_of("tiers.html", survey, 60.0)
    survey.disks_at_us = 2 * DAY_US
    assert "Nothing was read within a day" in text_of("tiers.html", survey, 60.0)


def test_no_figure_has_an_exponent() -> None:
    durations = [milliseconds(seconds) for seconds in (0.0, 0.00025, 0.0997, 0.9999, 9.99, 120.0)]
    assert durations == ["0 ms", "0.25 ms", "100 ms", "1 s", "10 s", "120 s"]
    assert [rate(value) for value in (1e-5, 0.0012, 99.7)] == ["0", "0.0012", "100"]


def test_the_picture_of_a_timeline_shows_the_age_at_which_items_sink() -> None:
    told = timeline(explained(), 100 * DAY_US)
    assert told["border"] == pytest.approx(600 * 69 / 99, abs=0.1)
    assert [len(lane["boxes"]) for lane in told["lanes"]] == [1, 0]
    assert timeline(explained(windows=[]), 0)["lanes"] == []


def test_the_page_of_a_timeline_says_what_is_still_to_be_erased() -> None:
    told = timeline(explained(to_erase=ErasureView(cold_rows=20, cold_files=["a.arrow"])), 100 * DAY_US)
    content = {"table": "t", "owner": "alice", "tables": [], "next": next_sink(actor_status("router"), 0.0), **told}
    assert "Still to be erased: 20 rows in 1 cold file." in Renderer().render(
        "timeline.html", frame(cluster(), **content)
    )


def test_a_chart_has_gaps_where_nothing_is_known() -> None:
    points = [(0.0, 1.0), (10.0, 3.0), (20.0, None), (30.0, 7.0), (40.0, 8.0)]
    chart = line_chart("Calls", [("reads", points)], rate, 40.0, 40.0)
    assert chart.levels == ["10", "5", "0"]
    assert chart.lines[0].path.count("M") == 2
    assert chart.lines[0].last == "8"
    assert chart.summary == "Calls: reads 8"
    assert chart.rows[0] == ["00:00:40", "8"]
