"""Every call with an idempotency key is recognised again, whoever repeats it and whatever has happened meanwhile."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
import pydantic
import pytest
import timetier
from clusters.storage_cluster import POLICY, topology
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from servers.gateway import ServedGateway, serve_gateway
from support.waiting import TIMEOUT_S
from timetier import Batch, InvalidRequest, ItemExists, KeyReused, Put, Store, Table, VersionConflict
from timetier.cluster.access.requests import reads_and_writes
from timetier.cluster.access.requests.write_requests import options_in
from timetier.cluster.api.client import bulk_writes
from timetier.cluster.api.client.arguments import append_request
from timetier.cluster.api.client.idempotency import batch_numbers
from timetier.cluster.api.client.idempotency.call_digests import append_rows, with_digest
from timetier.cluster.api.client.typed.codec import codec_of
from timetier.cluster.model.keys import MAX_VALUE_BYTES, split_timeline
from timetier.cluster.model.messages import Write

pytestmark = pytest.mark.long

DATE = datetime(2024, 5, 1, 12, 0, 0, 123_456, tzinfo=UTC)
WAYS = ["direct", "http"]
_numbers = count()


@dataclass
class Order:
    tags: set[int]
    parts: list[dict[str, frozenset[int]]]


class Model(pydantic.BaseModel):
    tags: set[int]
    counts: dict[str, int]


class Struct(msgspec.Struct):
    models: list[Model]


# Equal values from members in any order. These collide in a set, which therefore keeps their order, too.
MEMBERS = (0, 64, 128)
VALUES: dict[Any, Callable[[Any], Any]] = {
    "bytes": lambda members: b"%d" % sum(members),
    "json": lambda members: [{str(one): one for one in members}],
    Order: lambda members: Order(set(members), [{str(one): frozenset(members) for one in members}]),
    Struct: lambda members: Struct([Model(tags=set(members), counts={str(one): one for one in members})]),
}


class Given(NamedTuple):
    """The arguments of a call: a `time`, a `later` one, a `value`, and two owners."""

    time: Any
    later: Any
    value: Any
    a: str = "a"
    b: str = "b"


TIMES = {
    "integers": (5, 9),
    "dates": (DATE, DATE + timedelta(days=1)),
    "text": ("2024-05-01T00:00:00.5Z", "2024-06-01T00Z"),
}
CALLS: dict[str, Callable[..., Any]] = {
    "Table.put": lambda call, it, **key: call(it.a, it.later, it.value, id="i", **key),
    "Table.append": lambda call, it, **key: call(it.a, it.value, **key),
    "Table.append at a time": lambda call, it, **key: call(it.a, it.value, timestamp=it.later, if_version=None, **key),
    "Table.delete": lambda call, it, **key: call(it.a, it.time, **key),
    "Table.delete_range": lambda call, it, **key: call(it.a, after=(it.time, b"i"), before=it.later, **key),
    "Table.delete_timeline": lambda call, it, **key: call(it.a, **key),
    "Table.apply": lambda call, it, **key: call(
        it.a, Batch().delete_range(before=it.time).put(it.later, it.value).append(it.value).delete(it.time), **key
    ),
    "Table.put if absent": lambda call, it, **key: call(it.a, it.later, it.value, if_absent=True, **key),
    "Table.put that finds an item": lambda call, it, **key: call(it.a, it.time, it.value, if_absent=True, **key),
    "Table.append and shorten": lambda call, it, **key: call(it.a, it.value, keep_last=1, **key),
    "Table.delete_range but some": lambda call, it, **key: call(it.a, before=it.later, keep_last=5, **key),
    "Table.pop": lambda call, it, **key: call(it.a, it.time, **key),
    "Table.pop of nothing": lambda call, it, **key: call(it.a, it.later, **key),
    "Table.put_many": lambda call, it, **key: call([(owner, it.later, it.value) for owner in (it.a, it.b)], **key),
    "Table.append_many": lambda call, it, **key: call((iter((owner, it.value)) for owner in (it.a, it.b, it.a)), **key),
    "Table.delete_many": lambda call, it, **key: call([(it.a, it.time), (it.b, it.time, "i")], **key),
    "Table.write": lambda call, it, **key: call(
        (Put(owner, it.later, it.value) for owner in (it.a, it.b, it.a)), **key
    ),
    "Store.drop_table": lambda call, it, **key: call("t", **key),
}


def make(name: str, table: Table[Any], arguments: Given, key: str) -> Any:
    """Return the answer of a call."""
    kind, method = name.split()[0].split(".")
    target = {"Table": table, "Store": table.store}[kind]
    try:
        return CALLS[name](getattr(target, method), arguments, idempotency_key=key)
    except ItemExists as error:
        return ItemExists, error.version


class Site:
    """A cluster with a gateway, whose table "t" can get another unit."""

    def __init__(self, gateway: ServedGateway) -> None:
        self.gateway = gateway
        self.token = gateway.new_token(name="app")
        self._topology = gateway.store.view.routing.topology

    def reset(self, per_second: int = 1_000_000) -> None:
        """Drop the table, and create it anew."""
        self.gateway.tiers.store.drop_table("t")
        self._topology.tables["t"] = msgspec.structs.replace(POLICY, per_second=per_second)

    @contextmanager
    def connect(self, way: str) -> Iterator[Store]:
        if way == "direct":
            yield self.gateway.tiers.store
        else:
            with timetier.connect(self.gateway.url, token=self.token) as store:
                yield store

    def state(self, *owners: str) -> list[Any]:
        return self.gateway.tiers.table().timelines(owners)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with serve_gateway(tmp_path_factory.mktemp("same"), tables={"t": POLICY}) as gateway:
        yield Site(gateway)


@pytest.fixture
def site(served: Site) -> Site:
    served.reset()
    return served


def test_every_public_call_with_a_key_is_tested_here() -> None:
    found = {
        f"{name.removeprefix('Async')}.{method}"
        for name in timetier.__all__
        if "Local" not in name  # its calls with a key are those of `Store`
        if name != "TableSink" and inspect.isclass(kind := getattr(timetier, name))  # that one would import Ray
        for method, function in inspect.getmembers(kind, inspect.isfunction)
        if "idempotency_key" in inspect.signature(function).parameters
    }
    assert found == {name.split()[0] for name in CALLS}


@pytest.mark.full
@pytest.mark.parametrize("way", WAYS)
@settings(max_examples=4, deadline=None, derandomize=True, database=None, phases=[Phase.explicit, Phase.generate])
@example(values=Struct, orders=[MEMBERS, MEMBERS[::-1]], times="integers", units=(1_000_000, 1_000))
@example(values="bytes", orders=[MEMBERS, MEMBERS], times="integers", units=(1_000, 1_000_000))
@given(
    values=st.sampled_from([Order, "json", Struct, "bytes"]),
    orders=st.permutations([MEMBERS, MEMBERS[::-1], (64, 0, 128)]),
    times=st.sampled_from(["dates", "text", "integers"]),
    units=st.permutations([1, 1_000, 1_000_000, 1_000_000_000]),
)
def test_a_repetition_gets_the_first_answer_and_writes_nothing(
    served: Site, way: str, values: Any, orders: list[Any], times: str, units: Sequence[int]
) -> None:
    """Between the attempts the table is dropped, gets another unit, and is written again."""
    key, answers = f"key {next(_numbers)}", dict[str, Any]()
    for is_repeated, per_second, members in zip((False, True), units, orders, strict=False):
        served.reset(per_second)
        with served.connect(way) as store:
            table, value = store.table("t", values=values), VALUES[values]
            for name in CALLS:
                it = Given(*TIMES[times], value(members), f"{name} a", f"{name} b")
                versions = table.put_many([(owner, it.time, value([int(is_repeated)])) for owner in (it.a, it.b)])
                answer = make(name, table, it, key)
                assert ([page.version for page in served.state(it.a, it.b)] == versions) == is_repeated, name
                assert answers.setdefault(name, answer) == answer, name


@pytest.mark.parametrize("way", WAYS)
def test_calls_that_differ_in_anything_but_a_version_or_an_order_that_means_nothing_are_refused(
    site: Site, way: str
) -> None:
    value = {"x": [1, 2], "y": None}
    with site.connect(way) as store:
        table = store.table("t", values="json")
        calls: list[Callable[..., Any]] = [
            partial(table.put, "a", DATE, value),
            partial(table.put, "a", DATE, value | {"x": [2, 1]}),
            partial(table.put, "a", DATE, value | {"x": ["1", 2]}),
            partial(table.put, "a", DATE, value, id="i"),
            partial(table.put, "a", DATE + timedelta(microseconds=1), value),
            partial(table.append, "a", value, timestamp=DATE),
            partial(table.append, "a", value, timestamp=DATE, keep_last=50),
            partial(table.append, "a", value),
            partial(table.delete, "a", DATE, id=b""),
            partial(table.put, "a", DATE, value, if_absent=True),
            partial(table.pop, "a", DATE),
        ]
        for number, call in enumerate(calls):
            key = f"differ {number}"
            first, version = call(idempotency_key=key), table.timeline("a").version
            for other in calls[:number] + calls[number + 1 :]:
                with pytest.raises(KeyReused) as raised:
                    other(idempotency_key=key)
                assert raised.value.version == version
            for if_version in (0, version, version + 5) if number < len(calls) - 2 else ():
                assert call(if_version=if_version, idempotency_key=key) == first
            assert table.timeline("a").version == version


@pytest.mark.parametrize("way", WAYS)
def test_a_refused_call_leaves_its_key_free(site: Site, way: str) -> None:
    with site.connect(way) as store:
        table, key = store.table("t"), f"refused {way}"
        version = table.put("a", 1, b"x")
        with pytest.raises(VersionConflict):
            table.append("a", b"10", if_version=version - 1, idempotency_key=key)
        assert table.append("a", b"20", if_version=version, idempotency_key=key).version == version + 1


@pytest.mark.parametrize("way", WAYS)
def test_of_concurrent_calls_with_one_key_those_with_the_first_content_succeed(site: Site, way: str) -> None:
    with site.connect(way) as store, ThreadPoolExecutor(16) as pool:
        table = store.table("t")

        def attempt(number: int) -> Any:
            with suppress(KeyReused):
                return table.append("a", b"%d" % (number // 2), idempotency_key=f"race {way} {number // 8}")

        places = list(pool.map(attempt, range(48)))
        applied = {b"%d" % (number // 2): place for number, place in enumerate(places) if place}
        assert places[::2] == places[1::2] and len(applied) == 6
        assert {item.value: item.id for item in table.iterate("a")} == {value: at.id for value, at in applied.items()}


@pytest.mark.parametrize("way", WAYS)
def test_large_values_and_bulk_writes_are_compared_too(site: Site, way: str) -> None:
    large = bytes(MAX_VALUE_BYTES + 1)
    with site.connect(way) as store:
        table, key = store.table("t"), dict[str, Any](idempotency_key=f"large {way}")
        first = table.append("a", large, **key)
        assert table.append("a", large, if_version=first.version, **key) == first
        assert table.write([("b", 1, b"x"), ("c", 1, b"x")], **key) == 2
        before = site.state("a", "b", "c")
        for call in (
            partial(table.append, "a", large + b"!"),
            partial(table.append_many, [("a", b"small")]),
            partial(table.write, [("b", 2, b"x"), ("c", 1, b"x")]),
        ):
            with pytest.raises(KeyReused):
                call(**key)
        assert site.state("a", "b", "c") == before


@pytest.mark.parametrize("way", WAYS)
def test_attempts_at_the_same_time_get_the_positions_of_their_own_call(site: Site, way: str) -> None:
    """Several calls with aliases share an entry, and the attempts of one call must not."""
    with site.connect(way) as store, ThreadPoolExecutor(16) as pool:
        table = store.table("t", values="json")

        def attempt(number: int) -> Any:
            call = number // 2
            value = {str(one): call for one in MEMBERS[:: 1 - number % 2 * 2]}
            return table.append("a", value, idempotency_key=f"at once {call}")

        places = list(pool.map(attempt, range(48)))
        assert places[::2] == places[1::2] and table.count("a") == 24
        found = table.get_many([("a", place.timestamp, place.id) for place in places[::2]])
        assert [item and item.value["0"] for item in found] == list(range(24))


def test_a_value_keeps_the_order_of_its_first_attempt_even_if_it_is_large(site: Site) -> None:
    table, value = site.gateway.tiers.store.table("t", values="json"), {"z": "z" * MAX_VALUE_BYTES, "a": 1}
    first, again = (table.append("a", one, idempotency_key="large") for one in (value, dict(reversed(value.items()))))
    assert first == again and [list(item.value) for item in table.iterate("a")] == [["z", "a"]]


def test_processes_with_other_hash_seeds_write_once(site: Site) -> None:
    code = """if True:
        import sys, timetier
        table = timetier.connect(sys.argv[1], token=input()).table("t", values=set[str])
        print(table.append("a", {"gift", "express", "paid", "fragile"}, idempotency_key="order"))
    """
    command, seeds = [sys.executable, "-c", code, site.gateway.url], [{"PYTHONHASHSEED": seed} for seed in "12"]
    outputs = {
        subprocess.check_output(command, input=site.token, text=True, env=os.environ | seed, timeout=TIMEOUT_S)
        for seed in seeds
    }
    assert len(outputs) == site.gateway.tiers.table().count("a") == 1


def test_a_gateway_answers_a_retry_that_the_new_policy_would_refuse(site: Site) -> None:
    path, gateway = "/v1/tables/t/owners/a/items/1700000000000", site.gateway
    site.reset(1_000)
    first = gateway.request("PUT", path, b"x", headers={"Idempotency-Key": "policy"})
    gateway.store.view.routing.topology.tables["t"] = msgspec.structs.replace(POLICY, retention=10**12)
    assert gateway.request("PUT", path, b"x", headers={"Idempotency-Key": "policy"}).json == first.json
    assert gateway.request("PUT", path, b"x", headers={"Idempotency-Key": "new"}).error == (400, "invalid_request")
    assert gateway.request("PUT", path, b"x", headers={"Idempotency-Key": "k", "Idempotency-Digest": "?"}).status == 400


# ------------------------------------------------------------ `write`


def rows(fails_at: int | None, error: Exception | None) -> Iterator[Any]:
    """Yield ten rows. Without an `error`, the one at `fails_at` is invalid."""
    for number in range(10):
        if number == fails_at and error is not None:
            raise error
        yield Put("ab"[number % 2], number, b"imported") if number != fails_at else None


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("error", [OSError("the source has gone"), None], ids=["source", "row"])
@pytest.mark.parametrize("failures", [(2, None), (6, 3, 7, None), (None, 6), (5, 5, None, 9)], ids=str)
def test_write_never_repeats_a_row_wherever_its_attempts_fail(
    site: Site, way: str, error: Exception | None, failures: tuple[int | None, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 4)
    key, written = f"import {next(_numbers)}", []
    with site.connect(way) as store:
        table = store.table("t")
        for fails_at in failures:
            try:
                assert table.write(rows(fails_at, error), idempotency_key=key) == 10 and fails_at is None
            except (OSError, InvalidRequest) as raised:
                assert raised is error or str(raised).startswith(f"row {fails_at}: ")
            for owner in "ab":
                written += [item.timestamp for item in table.iterate(owner)]
                table.delete_timeline(owner)
            assert len(written) >= (fails_at or 10)
    assert sorted(written) == list(range(10))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("in_memory", [1, 100])
@pytest.mark.parametrize("again", ["abacbd", "cdabab", "xyacabbd", "dcbaba", "aabbcd"])
def test_a_key_that_returns_with_its_rows_in_other_batches_writes_no_owner_again(
    site: Site, way: str, in_memory: int, again: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rows_of(owners: str) -> list[Put]:
        return [Put(f"{key} {owner}", owners[:at].count(owner), b"") for at, owner in enumerate(owners)]

    monkeypatch.setattr(bulk_writes, "BATCH_ROWS", 2)
    monkeypatch.setattr(batch_numbers, "OWNERS_IN_MEMORY", in_memory)
    key = f"import {next(_numbers)}"
    with site.connect(way) as store:
        table = store.table("t")
        assert table.write(rows_of("abacbd"), idempotency_key=key) == 6
        if again == "aabbcd":  # the first batch of an owner has other content
            with pytest.raises(KeyReused, match=r"^rows 0 to 1"):
                table.write(rows_of(again), idempotency_key=key)
        else:
            assert table.write(rows_of(again), idempotency_key=key) == len(again)
        assert [table.timeline(f"{key} {owner}").version for owner in "abcd"] == [2, 2, 1, 1]


@pytest.mark.parametrize("way", WAYS)
def test_write_and_put_share_their_keys(site: Site, way: str) -> None:
    key = f"import; {next(_numbers)}"
    with site.connect(way) as store:
        table, a, b = store.table("t"), f"{key} a", f"{key} b"
        assert table.put(a, 1, b"x", idempotency_key=key) == 1
        assert table.write([(a, 1, b"x"), (b, 1, b"x")], idempotency_key=key) == 2
        assert table.put(b, 1, b"x", idempotency_key=key) == 1
        with pytest.raises(KeyReused):
            table.put(b, 2, b"y", idempotency_key=key)
        with pytest.raises(KeyReused):
            table.write([(a, 2, b"y")], idempotency_key=key)
        assert [table.timeline(owner).version for owner in (a, b)] == [1, 1]


@pytest.mark.parametrize("way", WAYS)
def test_a_frame_with_times_is_recognised_in_another_unit(site: Site, way: str) -> None:
    frame = pa.table({"owner": ["a"], "timestamp": [DATE], "value": ["x"]})
    for per_second, expected in ((1_000, [1_714_564_800_123]), (1_000_000, [])):
        site.reset(per_second)
        with site.connect(way) as store:
            assert store.table("t").write(frame, idempotency_key="frame") == 1
            assert [item.timestamp for item in store.table("t").iterate("a")] == expected


# ------------------------------------------------------------ across the upgrade

IDS_OF_VERSION_2: dict[str, tuple[str, str]] = {
    "Table.put": ("a6845c6f4af1d61d418b63dbadfd", "19681567fc44f8a3426bd3075714"),
    "Table.append": ("8dbad3d32eefc5dcc0ea671c78db", "7425aed3f4b366255fee4e3416fa"),
    "Table.append at a time": ("00dbbc7e04a24348bea18f5babe5", "947b76ea343d8d9357175705f628"),
    "Table.delete": ("0431a719694c7acce9959b6ebdc0", "2b882ed1614a63544c4cc4baa7ab"),
    "Table.delete_range": ("e22333ff0f25fb14861f1e1fda31", "79740d9757c3571c0f6373f7312e"),
    "Table.delete_timeline": ("ee62a22e63130a42a752265bba15", "b193a7e5e831d5931497d1a68fad"),
    "Table.apply": ("80f99693417f3da61bc1f48ff5ca", "b6d0735eb5ff813a907b51d39542"),
    "Table.put if absent": ("9ab615276d221607afabcc06eb53", "d32b39b5e66655dd31d63aa41f38"),
    "Table.put that finds an item": ("0287bbefbe8bcbdbee83a6d1d905", "b3dc335595fcd89ed9df7ba414f4"),
    "Table.append and shorten": ("41dfce3b605a82dee885e9230951", "844c67f38b294c0a470d0eaedf97"),
    "Table.delete_range but some": ("48b7d3bc5b36e60763e827bdbe1f", "146ad2cbea8318b56813773754de"),
    "Table.pop": ("9e433688c007e8e21d0017325a8a", "1df5b3d69a6a3e24b8099a24cdb5"),
    "Table.pop of nothing": ("5d3eafff6c0dc2de065fdc595d2d", "eeadb098a2fbaba3aa2f7f79b74f"),
    "Table.put_many": ("1d11e6fca6a986ea0e9af8068767", "be0a484f98b2f6e96d3c1770ee79"),
    "Table.append_many": ("11fb4d6ba5770317b95f2a1e1896", "919bfc4c2c9bc445b775c636eee9"),
    "Table.delete_many": ("0491b586760b40c5fb0e0a2fbee5", "93090361a9ef30089b915cf4e92d"),
    "Table.write": ("98f8c8d4dfaf9cfdc26732be349e", "a916a450f38d293e573f5764dc39"),
    "Store.drop_table": ("dfdbb3f21d3b3ff8322eb99ec785", "e94cd85139ad415adf1e90d5ca6b"),
}
"""What release 0.4 sent for these calls, directly and from a gateway. Receipts on disk have such ids."""


def test_the_alias_of_a_call_stays_what_receipts_on_disk_have() -> None:
    codec = codec_of("t", Struct, "raise")
    assert codec is not None
    value, key = codec.encoding.encode(VALUES[Struct](MEMBERS)), codec.keyed("k")
    key = with_digest(key, "t", append_rows([("a", value, DATE)]))
    assert key is not None
    (request,) = key.applied_to([append_request(b"t", 64, 1_000, ("a", value, DATE), None)], topology())
    assert request.alias[:16].hex() == "f7039b9663a3093e176d5cac362825c0"


@contextmanager
def ids_sent(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[str]]:
    found: set[str] = set()

    def write(*fields: Any) -> Write:
        message = Write(*fields)
        for timeline, request_id in zip(message.timelines, message.request_ids, strict=True):
            if request_id.startswith(b"\xf7\x03") and split_timeline(timeline)[2] in (b"a", b"drops"):
                found.add(request_id[2:].hex())
        return message

    with monkeypatch.context() as patch:
        patch.setattr(reads_and_writes, "Write", write)
        yield found


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("versions", [(2, 3), (3, 2)], ids=str)
def test_a_retry_across_the_upgrade_counts_once(
    served: Site, way: str, versions: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients of cluster version 2 send no aliases, and their receipts outlast an upgrade with an outage."""

    def without_aliases(*arguments: Any) -> tuple[Any, ...]:
        *first, _, units = options_in(*arguments)
        return *first, [], units

    def set_version(version: int) -> None:
        monkeypatch.setattr(reads_and_writes, "options_in", options_in if version > 2 else without_aliases)

    arguments = Given(*TIMES["dates"], VALUES[Order](MEMBERS[::-1]))
    served.reset(1_000)
    with served.connect(way) as store, ids_sent(monkeypatch) as ids:
        for name in CALLS:
            table, key = store.table("t", values=Order), f"{name} {versions[0]}"
            set_version(versions[0])
            first, state = make(name, table, arguments, key), served.state("a", "b")
            set_version(versions[1])
            assert (make(name, table, arguments, key), served.state("a", "b")) == (first, state), name
            assert versions[0] == 3 or IDS_OF_VERSION_2[name][WAYS.index(way)] in ids, name
