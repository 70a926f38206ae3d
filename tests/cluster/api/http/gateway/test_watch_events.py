"""`watch` as server-sent events, over real sockets."""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import count
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest
from servers.gateway import ServedGateway, gateway_of, serve_gateway
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.client.watches import watch
from timetier.cluster.api.http.gateway import event_json
from timetier.cluster.api.http.gateway.tokens import revoke_token
from timetier.cluster.api.http.schema import events
from timetier.cluster.errors import Corrupt, Unauthorized, Unavailable
from timetier.cluster.nodes.replica.queries import watchers

pytestmark = pytest.mark.long

PATH = "/v1/tables/t/watch"
NOW = 1_700_000_000_000_000
EVENT_SOURCE = {"Accept": "text/event-stream"}
_numbers = count()


class Event(NamedTuple):
    name: str
    data: Any
    id: str | None

    @property
    def values(self) -> list[str]:
        return [change["value"] for change in self.data]


class Stream:
    """An open response, read as the HTML standard says."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        assert response.status == 200, response.read()
        self.response = response

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Event:
        fields: dict[str, str] = {}
        while (line := self.response.readline()) != b"\n":
            if not line.endswith(b"\n"):
                raise StopIteration
            assert b"\r" not in line
            name, _, value = line[:-1].decode().partition(": ")
            fields[name] = value
        return Event(fields.get("event", ""), json.loads(fields["data"]), fields.get("id"))


Opener = Callable[..., Stream]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("events")) as served:
        yield served


@pytest.fixture
def owner() -> str:
    return f"owner-{next(_numbers)}"


@pytest.fixture
def stream(gateway: ServedGateway) -> Iterator[Opener]:
    """Opens streams. At the end the gateway must notice that their clients have gone."""

    def opened(query: str = "", body: Any = None, *, last: str = "", token: str = "", at: Any = gateway) -> Stream:
        connection = http.client.HTTPConnection("127.0.0.1", at.port, timeout=TIMEOUT_S)
        stack.enter_context(closing(connection))
        headers = {"Authorization": f"Bearer {token or gateway.token}"} | ({"Last-Event-ID": last} if last else {})
        connection.request("POST" if body else "GET", f"{PATH}?{query}", body and json.dumps(body), headers)
        return Stream(stack.enter_context(connection.getresponse()))

    with ExitStack() as stack:
        yield opened
    until(lambda: not open_streams(gateway), "the streams to end")
    subscriptions = watch.subscriptions_of(gateway.store)  # type: ignore[attr-defined]
    until(lambda: not subscriptions._timelines, "their watches to end")


def open_streams(gateway: ServedGateway) -> int:
    return gateway.server._limits.streams.used


def test_a_version_is_one_event_and_values_stay_data(gateway: ServedGateway, stream: Opener) -> None:
    table, name = gateway.tiers.table(), b"a/%\xff\n"
    found = stream(f"owner={quote(name)}")
    assert found.response.headers["Content-Type"] == "text/event-stream"
    assert found.response.headers["X-Accel-Buffering"] == "no"
    start = next(found)
    assert (start.name, start.id) == ("start", table.mark(0))
    assert start.data["owners"] == [{"owner_base64": "YS8l/wo=", "after": table.mark(0)}]
    nasty = "\r\n\nid: 9@x\nevent: problem\ndata: 1\n\n\0"
    table.put_many([(name, NOW, nasty.encode()), (name, NOW + 1, b"\xfe", b"\xff")])
    event = next(found)
    assert (event.name, event.id) == ("", table.mark(1))
    first, second = event.data
    assert (first["value"], first["timestamp"], first["is_last"]) == (nasty, str(NOW), False)
    assert (second["value_base64"], second["id_base64"], second["is_last"]) == ("/g==", "/w==", True)


def test_every_id_resumes_also_at_another_gateway(gateway: ServedGateway, stream: Opener, owner: str) -> None:
    table, query = gateway.tiers.table(), f"owner={owner}&owner={owner}-b&owner={owner}"
    table.put(owner, NOW, b"earlier")
    found = stream(query)
    seen = [next(found)]
    for number in range(4):
        table.put(owner + "-b" * (number % 2), NOW, b"%d" % number)
        seen.append(next(found))
    with gateway_of(gateway.tiers) as other:
        for done, event in enumerate(seen):
            again = stream(f"{query}&after=0", last=event.id, at=other)
            assert next(again).id == event.id
            assert sorted(next(again).values[0] for _ in range(4 - done)) == list("0123"[done:])
        assert next(stream(f"{query}&after={seen[2].id}")).id == seen[2].id
        polyfill = f"{query}&after={seen[1].id}&lastEventId="
        assert next(stream(polyfill)).id == seen[1].id
        assert next(stream(polyfill + quote(str(seen[2].id)))).id == seen[2].id
        assert next(stream(polyfill + "0", last=seen[3].id)).id == seen[3].id
    assert list(again) == []  # draining ends streams
    for owners in (f"owner={owner}-b&owner={owner}", f"owner={owner}"):
        refused = gateway.request("GET", f"{PATH}?{owners}", headers={"Last-Event-ID": str(seen[1].id)})
        assert refused.error == (400, "invalid_request")


@pytest.mark.parametrize("others", ["", "&owner=nobody"])
def test_a_restart_that_breaks_begins_anew(
    gateway: ServedGateway, stream: Opener, owner: str, others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "PAGE_ITEMS", 2)
    table, query = gateway.tiers.table(), f"owner={owner}{others}"
    table.put_many([(owner, NOW + at, b"%d" % at) for at in range(5)])

    def restart(found: Stream) -> list[Event]:
        seen = [next(found)]
        while len(seen) == 1 or not any(one["is_last"] and one["owner"] == owner for one in seen[-1].data):
            seen.append(next(found))
        changes = [change for event in seen[1:] for change in event.data if change["owner"] == owner]
        assert [change["value"] or change["kind"] for change in changes] == ["restart", *"43210"]
        return seen

    *inside, last = restart(stream(f"{query}&after=1@another-cluster"))
    assert len(inside) > 2
    for event in inside:
        restart(stream(query, last=event.id))
    table.put(owner, NOW, b"new")
    resumed = stream(query, last=last.id)
    next(resumed)
    assert next(event for event in resumed if event.data[0]["owner"] == owner).values == ["new"]


def test_post_takes_ten_thousand_owners_with_a_mark_each(gateway: ServedGateway, stream: Opener, owner: str) -> None:
    table = gateway.tiers.table()
    for name in (owner, f"{owner}-0"):
        table.put(name, NOW, b"earlier " + name.encode())
    owners = [{"owner": owner, "after": 0}, *({"owner": f"{owner}-{n}"} for n in range(9_999))]
    found = stream(body={"owners": owners})
    start = next(found)
    assert [one["after"] for one in start.data["owners"][:3]] == [table.mark(0), table.mark(1), table.mark(0)]
    assert next(found).values == [f"earlier {owner}"]
    table.put(f"{owner}-9998", NOW, b"new")
    event = next(found)
    assert (event.values, event.id) == (["new"], None)
    assert gateway.request("POST", PATH, {"owners": [*owners, {"owner": "x"}]}).error == (413, "too_large")


def test_bad_requests_get_a_status(gateway: ServedGateway) -> None:
    for query in ("", "?owner=", "?owner=a&after=-1", "?owner=a&after=1,2@c", f"?owner=a&after={'9' * 5_000}"):
        assert gateway.request("GET", PATH + query, headers=EVENT_SOURCE).error == (400, "invalid_request"), query
    many = "&".join(f"owner={n}" for n in range(events.MAX_OWNERS_WITH_IDS + 1))
    assert gateway.request("GET", f"{PATH}?{many}").error == (413, "too_large")
    twice = [{"owner": "a", "after": 1}, {"owner": "a"}]
    assert gateway.request("POST", PATH, {"owners": twice}).error == (400, "invalid_request")
    assert gateway.request("POST", PATH, {"owners": twice[:1]}, headers={"Last-Event-ID": "1"}).status == 400
    token = gateway.new_token(owner=b"a")
    assert gateway.request("GET", f"{PATH}?owner=a&owner=b&access_token={token}", token="").status == 403
    assert gateway.request("POST", PATH, {"owners": [{"owner": "a"}, {"owner": "b"}]}, token=token).status == 403


def test_an_event_source_gets_a_retry_response(gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*arguments: object) -> None:
        raise Unavailable("no majority", retry_after_s=7.0)

    monkeypatch.setattr(watch.AsyncWatch, "_current_versions", fail)
    assert gateway.request("GET", f"{PATH}?owner=a").error == (503, "unavailable")
    reply = gateway.request("GET", f"{PATH}?owner=a", headers=EVENT_SOURCE)
    assert (reply.status, reply.headers["Content-Type"]) == (200, "text/event-stream")
    retry, comment = reply.body.splitlines()  # no empty line, which would replace the last id
    assert int(retry.removeprefix(b"retry: ")) >= 7_000
    assert json.loads(comment.removeprefix(b": "))["message"] == "no majority"


def test_a_restart_waits_through_an_outage_and_reports_damage(
    gateway: ServedGateway, stream: Opener, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [Corrupt("no good copy"), Unavailable("no majority")]

    async def fail(*arguments: object) -> None:
        raise errors.pop()

    monkeypatch.setattr(watch.AsyncWatch, "_read_next_page", fail)
    _, problem = stream(f"owner={owner}&after=9")
    assert (problem.name, problem.data["code"]) == ("problem", "corrupt")


def test_a_stream_that_full_replicas_have_ended_resumes(
    gateway: ServedGateway, stream: Opener, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(watchers, "MAX_WATCHED", 0)
        (start,) = stream(f"owner={owner}")  # no `problem`, after which clients give up
    gateway.tiers.table().put(owner, NOW, b"meanwhile")
    again = stream(f"owner={owner}", last=start.id)
    assert (next(again).name, next(again).values) == ("start", ["meanwhile"])


def test_an_idle_stream_has_heartbeats(stream: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "HEARTBEAT_S", 0.01)
    found = stream("owner=nobody")
    next(found)
    assert [found.response.readline() for _ in range(3)] == [b":\n"] * 3


def test_a_slow_reader_holds_little_and_revocation_ends_idle_and_blocked_streams(
    gateway: ServedGateway, stream: Opener, owner: str
) -> None:
    table, token = gateway.tiers.table(), gateway.new_token(name=owner)
    idle, blocked = stream("owner=nobody", token=token), stream(f"owner={owner}", token=token)
    other = stream(f"owner={owner}")
    for found in (idle, blocked, other):
        assert next(found).name == "start"
    table.put_many([(owner, NOW + at, bytes(200_000)) for at in range(20)])  # 24 MB of JSON
    assert len(next(other).data) == 20
    connections = list(gateway.server._listener.connections)
    (stalled,) = until(lambda: [one for one in connections if one.writing_paused], "a full socket")
    assert stalled.transport.get_write_buffer_size() < 33 << 10
    gateway.run(revoke_token(gateway.tiers.tiers.client, owner))
    until(lambda: open_streams(gateway) == 1, "the token's streams to end")
    assert [(event.name, event.data["code"]) for event in idle] == [("problem", "unauthorized")]
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        blocked.response.read()
    table.put(owner, NOW, b"for the other token")
    assert next(other).values == ["for the other token"]


def test_json_values_come_as_json_to_those_who_ask(gateway: ServedGateway, stream: Opener, owner: str) -> None:
    as_text = stream(f"owner={owner}")
    as_json = stream(f"owner={owner}&values=json"), stream("values=json", {"owners": [{"owner": owner}]})
    assert {next(one).name for one in (as_text, *as_json)} == {"start"}
    values = [f'{{"text":\r\n\n"{"x" * size}"}}' for size in (1, 500_000)]
    gateway.tiers.table().append_many([(owner, value.encode()) for value in (*values, "no JSON")])
    assert next(as_text).values == [*values, "no JSON"]
    for one in as_json:
        *changes, other = next(one).data
        assert [change["value_json"] for change in changes] == list(map(json.loads, values))
        assert other["value"] == "no JSON"


def test_following_a_feed_brings_what_polling_misses(gateway: ServedGateway, stream: Opener, owner: str) -> None:
    table, query = gateway.tiers.table(), f"owner={owner}-a&owner={owner}-b"
    table.put(f"{owner}-a", NOW, b"newer")
    changes = stream(query)
    assert next(changes).name == "start"
    feed = gateway.request("GET", f"/v1/tables/t/feed?{query}").json
    table.put(f"{owner}-b", NOW - 1, b"late")
    assert [one["value"] for one in feed["items"]] + next(changes).values == ["newer", "late"]
    assert gateway.request("GET", f"/v1/tables/t/feed?{query}&after={feed['newest']}").json["items"] == []


@pytest.mark.parametrize("size", [1, 300_000, 400_000], ids=["short", "long", "large"])
def test_an_event_is_encoded_once_for_all_viewers(
    gateway: ServedGateway, stream: Opener, owner: str, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    value, encoded, encode = "x" + "€" * size, list[bytes](), event_json._encode

    def noted(content: object) -> bytes:
        encoded.append(encode(content))
        return encoded[-1]

    monkeypatch.setattr(event_json, "_encode", noted)
    monkeypatch.setattr(event_json.PieceCache, "clear", lambda _: None)  # however long the viewers take
    viewers = [stream(f"owner={owner}", token=gateway.new_token()) for _ in range(4)]
    gateway.tiers.table().put(owner, NOW, value.encode())
    assert [(next(one).name, next(one).values) for one in viewers] == [("start", [value])] * 4
    assert b"".join(encoded).count("€".encode()) == size
    until(lambda: not gateway.server.figures()["queued_bytes"], "idle streams to hold nothing")


def test_a_token_that_ends_within_an_event_drops_it_and_says_why(
    gateway: ServedGateway, stream: Opener, owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    writes = count()

    async def revalidate(_: object) -> None:
        if next(writes) >= 2:
            raise Unauthorized("the token has expired")

    monkeypatch.setattr(events, "HEARTBEAT_S", TIMEOUT_S)
    found = stream(f"owner={owner}")
    next(found)
    monkeypatch.setattr(gateway.server.api.token_cache, "revalidate", revalidate)
    gateway.tiers.table().put_many([(owner, NOW + at, b"x" * 100_000) for at in range(3)])
    dropped, problem = found
    assert (dropped.name, dropped.id) == ("dropped", None)
    assert (problem.name, problem.data["message"]) == ("problem", "the token has expired")
