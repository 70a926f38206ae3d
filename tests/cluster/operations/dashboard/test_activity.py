"""What nodes do, and what users have stored, is shown as short and harmless text."""

from __future__ import annotations

import re
from typing import Any

from support.statuses import actor_status, status_with
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.timelines.packed_items import Item
from timetier.cluster.operations.dashboard.activity import activity
from timetier.cluster.operations.dashboard.history import NodeLoad
from timetier.cluster.operations.dashboard.pages import nodes
from timetier.cluster.operations.dashboard.rendering import Renderer
from timetier.cluster.operations.dashboard.timeline import newest
from timetier.cluster.operations.logs.busiest import Busiest
from timetier.cluster.operations.logs.lines import Event

NASTY = "<script>alert(1)</script>\x1b[31m\u202e\"'&"


def words_of(template: str, content: dict[str, Any]) -> str:
    page = Renderer().render(template, content)
    assert "<script>alert" not in page
    assert not re.search("[\x00-\x08\x0b-\x1f\u202a-\u202e]", page)
    return " ".join(re.sub("<[^>]*>", " ", page).split())


def test_the_slowest_calls_of_all_nodes_come_first_and_names_stay_text() -> None:
    call = {"time_us": 0, "call": "read", "table": "t", "owner": NASTY, "timelines": 3, "failed": True}
    reports = [
        actor_status(f"cache-0-{n}", slow_calls=[{**call, "seconds": n + at / 10} for at in range(8)]) for n in (0, 1)
    ]
    busiest = Busiest()
    for at_s in (0.0, 10.0):
        busiest.add(at_s, [{timeline_key(b"t", owner, 64): [50, 20, 70] for owner in (NASTY.encode(), b"\xff")}])
    content = activity([*reports, actor_status("cold-0-0")], busiest)
    assert [call["node"] for call in content["slowest"]] == ["cache-0-1"] * 8 + ["cache-0-0"] * 2
    assert content["busiest"][1]["link"] == "timeline?table=t&owner=%5Cxff&exact=ff"
    text = words_of("activity.html", {**content, "events": [Event(0, "router", "warning", NASTY)]})
    for words in ("\\xff in t 5 2", "1.7 s failed read of &lt;script", "and 2 more", "router warning: &lt;script"):
        assert words in text
    assert "calls a second in the last 10 seconds" in text
    assert not content["slowest"][0]["link"], "a node of the previous release does not name the owner exactly"
    exact = actor_status("cache-0-0", slow_calls=[{**call, "owner_hex": "ff", "seconds": 1.0}])
    assert activity([exact], busiest)["slowest"][0]["link"] == content["busiest"][1]["link"]


def test_a_node_is_shown_with_its_process_and_why_it_last_ended() -> None:
    facts = {"machine": NASTY, "version": "1.2", "pid": 7, "uptime_s": 7_200, "cpus": 4, "load_average": 0.5}
    ends = {"restarts": 1, "last_end": {"at": 60.0, "reason": "it was killed"}}
    node = {"node": "cache-0-0", "state": "serving", **facts, **ends}
    found = status_with(router=actor_status("router", "absent"), nodes=[node])
    text = words_of("nodes.html", nodes(found, {}, {}, {"cache-0-0": NodeLoad(0.25, 30.0)}))
    for words in ("up 2 hours, 1 restart version 1.2", "25% of a core, 30 calls/s", "0.5 on 4 cores"):
        assert words in text
    assert "Last ended 1970-01-01 00:01:00 UTC: it was killed" in text


def test_values_are_cut_and_any_bytes_become_one_line() -> None:
    values = [b"", b"two\nlines \xff\x00", "é".encode() * 200, "\N{GRINNING FACE}".encode() * 201]
    shown = newest([Item(at, value, b"", 1, 0) for at, value in enumerate(values)], 1)
    assert [item["value"] for item in shown] == ["\N{GRINNING FACE}" * 200 + "…", "é" * 200, r"two\nlines \xff\x00", ""]
    assert shown[0]["time_us"] == 3_000_000
