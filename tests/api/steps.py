"""Chooses steps and their arguments: mostly edges, and places near the items that are there."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from typing import Any, NamedTuple

from timetier.cluster.api.client.batches import Batch, Operation
from timetier.cluster.api.client.types import Appended
from timetier.cluster.model.keys import MAX_LARGE_VALUE_BYTES, encode_token, item_key
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER
from timetier.cluster.model.timelines.packed_items import Item

from .checked import Checked
from .cluster import Shape
from .model import BOUNDS, DAY_S, EPOCH, GREATEST, LEAST, START_S, Key, Owner, instant, policy_of
from .rows import some_rows

TABLES = ["plain", "plain", "plain", "expiring", "expiring", "expiring", "short", "unlisted"]
OWNERS: list[Owner] = ["a", b"a", "ab", "é", b"\x00", b"\xff" * 255, 7]
LONG_IDS = [byte * 255 for byte in (b"\x00", b"~", b"\xff")]
IDS: list[str | bytes] = [b"", b"", b"", b"", "", "é", b"\x00", b"\x00\x01", b"~", *LONG_IDS]
LIMITS = [1, 1, 2, 7, 20, 100, 10_000]
KEPT = [1, 2, 10, 30, 150, GREATEST]
MOST_ITEMS = 1_500  # of a timeline, beyond which it gets no more runs
MIB = 1 << 20
TOO_LARGE = bytes(MAX_LARGE_VALUE_BYTES + 1)
TOO_LARGE_BATCH = Batch().clear().put(0, TOO_LARGE)

_TAKE_KEYS = {
    *("put", "put_many", "put_run", "put_if_absent", "append", "append_many", "append_run", "apply", "pop"),
    *("delete", "delete_many", "delete_each", "delete_range", "delete_timeline", "put_fleet"),
}
_ITEM = {"owner": "a", "timestamp": 0}
_VALID: dict[str, dict[str, Any]] = {
    "put": {**_ITEM, "value": b"", "id": b"", "if_version": None},
    "append": {**_ITEM, "value": b"", "if_version": None, "keep_last": None},
    "delete": {**_ITEM, "id": b"", "if_version": None},
    "pop": {**_ITEM, "id": b"", "idempotency_key": None},
    "apply": {"owner": "a", "batch": Batch().clear(), "if_version": None},
    "get": {**_ITEM, "id": b""},
    "explain": {**_ITEM, "id": b""},
    "put_many": {"items": [], "if_version": None},
    "append_many": {"items": [], "if_version": None, "keep_last": None},
    "delete_many": {"keys": [], "if_version": None},
    "get_many": {"keys": []},
    "delete_timeline": {"owner": "a", "if_version": None},
    "delete_range": {"owner": "a", "since": None, "after": None, "before": 0, "keep_last": None, "if_version": None},
    "timeline": {"owner": "a", "since": None, "after": None, "before": None, "limit": 1},
    "iterate": {"owner": "a", "since": None, "after": None, "before": None, "limit_per_page": 1},
    "count": {"owner": "a", "since": None, "after": None, "before": None},
    "aggregate": {"owners": ["a"], "since": None, "after": None, "before": None, "every": None, "fields": []},
    "timelines": {"owners": ["a"], "since": None, "before": None, "limit": 1},
    "feed": {"owners": ["a"], "since": None, "after": None, "before": None, "limit": 1},
    "watch": {"owners": ["a"], "after": None},
    "owners": {"prefix": "", "after": None, "limit": 1},
}
_BAD_LIMITS = [0, -1, 10_001, None, True]
_BAD_TIMES = [LEAST - 1, GREATEST + 1, 1.5, True, "not a time", "20240115", datetime(2024, 1, 1), "2024-01-01T12:00"]
_BAD: dict[str, list[Any]] = {
    "owner": ["", b"", b"x" * 256, "é" * 128, "\ud800", None, True, 1.0],
    "owners": [[""], ["a", b"x" * 256], ["a"] * 10_001, None],
    "idempotency_key": ["", 1, b"bytes"],
    "every": [0, -1, 1.5, True, "week", GREATEST + 1],
    "fields": ["n", [1], ["\ud800"], None],
    "prefix": [b"x" * 256, None, 7],
    "id": [b"x" * 256, True],
    "value": [TOO_LARGE, "text", None],
    "items": [[("a",)], [("", 0, b"")], [None], None],
    "keys": [[("a",)], [("a", 0, b"x" * 256)], [("a", 0)] * 10_001, None],
    "batch": [None, [], TOO_LARGE_BATCH, Batch().delete_range()],
    "if_version": [-1, GREATEST + 1, "1", True],
    "keep_last": [0, -1, GREATEST + 1, 1.0],
    **dict.fromkeys(["limit", "limit_per_page"], _BAD_LIMITS),
    **dict.fromkeys(["timestamp", *BOUNDS], _BAD_TIMES),
}


class Step(NamedTuple):
    """A call of a method of `Checked`. As text it is a line of a test."""

    method: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]

    def __str__(self) -> str:
        parts = [*map(repr, self.arguments), *[f"{name}={_shown(value)}" for name, value in self.options.items()]]
        text = ", ".join(parts).replace(repr(b"m" * MIB), f'b"m" * {MIB}')
        text = text.replace("b'" + "m" * MIB, f"b'm' * {MIB} + b'")
        for name in LONG_IDS:
            text = text.replace(repr(name), f"{name[:1]!r} * 255")
        return f"api.{self.method}({text[:2_000]})"


def _shown(value: object) -> str:
    return "TOO_LARGE" if value is TOO_LARGE else "TOO_LARGE_BATCH" if value is TOO_LARGE_BATCH else repr(value)


def step(method: str, /, *arguments: Any, **options: Any) -> Step:
    """Return a step without the options that are None."""
    return Step(method, arguments, {name: value for name, value in options.items() if value is not None})


def choose_shape(random: Random) -> Shape:
    buckets, groups = random.choice([(128, 1), (2, 1), (16, 1), (128, 2)])
    return Shape(
        groups=groups,
        caches=random.choice([1, 1, 0, 2]),
        buckets=buckets,
        block_rows=random.choice([4, 4, 64]),
        tight=random.choice([False, True]),
    )


class Steps:
    """Faults need a history. So most steps stay with one timeline, and many follow the life of its items."""

    def __init__(self, api: Checked, random: Random) -> None:
        self._api = api
        self._random = random
        self._table, self._owner = random.choice(TABLES), random.choice(OWNERS)
        self._values = 0
        self._last: Callable[[], Step] | None = None
        self._likely = {self._write_run: self._sink, self._sink: self._delete, self._delete: self._read}

    def choose(self, random: Random) -> Step:
        """Return the next step."""
        self._random = random
        if self._once_in(12):
            self._owner = random.choice(OWNERS)
            if self._once_in(2):
                self._table = random.choice(TABLES)
        size = len(self._keys())
        kinds: list[tuple[int, Callable[[], Step]]] = [
            (6, self._read),
            (4, self._write),
            (0 if size > MOST_ITEMS else 1 if size > 100 else 5, self._write_run),
            (3, self._delete),
            (3, self._mixed),
            (1, self._rows),
            (2, self._sink),
            (2, self._watch),
            (2, self._inspect),
            (2, self._operate),
            (1, self._refused),
            (2 * bool(self._api.keyed), self._repeat),
        ]
        if self._last in self._likely:
            kinds.append((20, self._likely[self._last]))
        self._last = random.choice([kind for weight, kind in kinds for _ in range(weight)])
        chosen = self._last()
        if chosen.method in _TAKE_KEYS and self._once_in(3):
            key = random.choice(["", "é;retry "]) + random.randbytes(8).hex()
            return Step("with_key", (key, chosen.method, *chosen.arguments), chosen.options)
        return chosen

    # ------------------------------------------------------------ kinds of steps

    def _write(self) -> Step:
        table, owner = self._table, self._owner
        match self._random.choice(["put", "put_many", "append", "append", "append_many", "append_at_once"]):
            case "put":
                timestamp, item_id = self._address()
                if self._once_in(5):  # an item in any unit can be copied
                    timestamp, item_id = Appended(*self._key(), 1), b""
                return step("put", table, owner, timestamp, self._value(), id=item_id or None, **self._condition())
            case "put_many":
                places = [(self._any_owner(), *self._address()) for _ in self._few()]
                items = [(owner, at, self._value(), name)[: 4 if name else 3] for owner, at, name in places]
                return step("put_many", table, items, **self._condition())
            case "append":
                return step("append", table, owner, self._value(), timestamp=self._own_time(), **self._shortening())
            case "append_many":
                items = [(self._any_owner(), self._value(), self._own_time()) for _ in self._few()]
                return step("append_many", table, items, **self._shortening())
            case _:
                return step("append_at_once", table, owner, self._random.choice([2, 30]))

    def _rows(self) -> Step:
        owners, times = [self._owner, self._any_owner()], [self._timestamp() for _ in range(3)]
        rows, options = some_rows(self._random, owners, times)
        return step("write", self._table, rows, **options)

    def _repeat(self) -> Step:
        number = self._random.randrange(len(self._api.keyed))
        return step("repeat", number) if self._once_in(2) else step("reuse", number, self._random.choice([0, 3, 99]))

    def _mixed(self) -> Step:
        table, owner, (timestamp, item_id) = self._table, self._owner, self._address()
        match self._random.choice(["apply", "apply", "put_if_absent", "pop"]):
            case "apply":
                operations = [self._operation() for _ in range(self._random.choice([2, 4, 8, 1, 0]))]
                return step("apply", table, owner, operations, **self._condition())
            case "pop":
                return step("pop", table, owner, timestamp, item_id or None)
            case _:
                return step("put_if_absent", table, owner, timestamp, self._value(), item_id)

    def _operation(self) -> Operation:
        timestamp, item_id = self._address()
        match self._random.choice(["put", "append", "delete", "span"] * 3 + ["clear"]):
            case "put":
                return Operation("put", timestamp, self._value(), item_id)
            case "append":
                return Operation("append", self._own_time(), self._value())
            case "delete":
                return Operation("delete", timestamp, id=item_id)
            case "span":
                return Operation("delete_range", **(self._span() or {"before": self._bound()}))
            case _:
                return Operation("clear")

    def _write_run(self) -> Step:
        count, unit = self._random.choice([30, 150, 300, 600]), policy_of(self._table).per_second
        if self._once_in(15):
            count = 2_200
        if self._once_in(6):
            return step("append_run", self._table, self._owner, count, **self._shortening())
        distance = self._random.choice([1, 1, unit, 1_200 * unit, 0])
        first = min(self._timestamp(), GREATEST - (count - 1) * distance)
        return step("put_run", self._table, self._owner, first, distance, count)

    def _delete(self) -> Step:
        table, owner, choice = self._table, self._owner, self._random.choice
        if self._once_in(12):
            return step("drop_table", table)
        if self._once_in(12):
            return step("erase_owner", owner, choice([None, None, [table], [table, choice(TABLES)]]))
        match choice(
            ["span", "span", "span", "span", "newest", "each", "each", "one", "many", "all", "edge", "edge", "gaps"]
        ):
            case "span":
                bounds = choice([["after"], ["since"], ["before"], ["after", "before"], ["since", "before"], BOUNDS])
                return step("delete_range", table, owner, **{at: self._bound() for at in bounds}, **self._condition())
            case "edge":
                edge = {choice(BOUNDS): choice([LEAST, GREATEST])}
                return step("delete_range", table, owner, **edge)
            case "gaps":
                return step("delete_gaps", table, owner, choice([3, 60]))
            case "newest":
                return step("delete_range", table, owner, keep_last=choice(KEPT), **self._span(), **self._condition())
            case "each":
                return step("delete_each", table, owner, *choice([(None, None), (3, None), (None, -3), (-120, None)]))
            case "one":
                timestamp, item_id = self._address()
                if self._once_in(3):
                    return step("delete", table, owner, Appended(*self._key(), 1), **self._condition())
                if self._once_in(3) and isinstance(timestamp, int) and len(str(timestamp)) in (1, 16, 19):
                    timestamp = str(timestamp)
                return step("delete", table, owner, timestamp, id=item_id or None, **self._condition())
            case "many":
                return step("delete_many", table, self._addresses(), **self._condition())
            case _:
                return step("delete_timeline", table, owner, **self._condition())

    def _read(self) -> Step:
        table, owner, choice = self._table, self._owner, self._random.choice
        limit, pages, oldest = choice(LIMITS), choice([1, 3]), choice([None, True])
        others = ["count", "aggregate", "iterate", "get", "get_many", "timelines", "feed", "feed", "spans"]
        match choice(["timeline"] * 4 + others):
            case "aggregate":
                every = choice([None, 1, 1_000, GREATEST, *(["day", "month", "1h"] if table != "short" else [])])
                zone = choice([None, "America/Havana"]) if every in ("day", "month") else None
                options = {"every": every, "zone": zone, "fields": choice([None, ["n"]]), **self._span()}
                return step("aggregate", table, self._owners(), **options)
            case "spans":
                ways = [{"limit": choice(LIMITS), "oldest_first": self._once_in(2), **self._span()} for _ in range(5)]
                return step("spans_at_once", table, [(self._any_owner(), options) for options in ways])
            case "timeline":
                return step("timeline", table, owner, pages, limit=limit, oldest_first=oldest, **self._span())
            case "count":
                return step("count", table, owner, limit=choice([None, None, limit]), **self._span())
            case "iterate":
                limit = max(limit, len(self._keys()) // 10)
                return step("iterate", table, owner, limit_per_page=limit, oldest_first=oldest, **self._span())
            case "get":
                timestamp, item_id = self._address()
                return step("get", table, owner, timestamp, id=item_id or None)
            case "get_many":
                return step("get_many", table, self._addresses())
            case "timelines":
                owners = self._owners()
                before = [self._bound() for _ in owners] if self._once_in(4) else self._span().get("before")
                since = [self._bound() for _ in owners] if self._once_in(4) else self._span().get("since")
                return step("timelines", table, owners, limit=limit, since=since, before=before)
            case _:
                return step("feed", table, self._owners(), pages, limit=limit, **self._span())

    def _sink(self) -> Step:
        if self._table == "expiring" and self._once_in(4):
            return step("set_retention", self._table, self._random.choice([0, 10, 40]))
        return step("sink", self._table, self._random.choice([GREATEST, GREATEST, None, self._timestamp()]))

    def _watch(self) -> Step:
        choice = self._random.choice
        kind = choice(["watch", "watch", "follow", "mark", "resume", "consume", "retry_group"])
        if kind == "retry_group" and self._once_in(2):
            return step("work_after_days", self._table, self._random.randbytes(8).hex())
        if kind in ("consume", "retry_group"):
            return step(kind, self._table)
        if kind != "watch" and self._api.left_off is not None:
            return step(kind if self._api.watcher is not None else "resume")
        version = self._api.model.timeline(self._table, self._owner).version
        after = choice([0, 0, None, version, version // 2, version + 1, GREATEST])
        if self._once_in(2):
            return step("watch", self._table, self._owner, after)
        return step("watch", self._table, [self._owner, *self._owners()], choice([None, 0, {self._owner: after}]))

    def _inspect(self) -> Step:
        table, choice = self._table, self._random.choice
        match choice(["owners", "owners", "owners", "explain", "explain", "dataset", "dataset", "tables", "other"]):
            case "owners":
                return step("owners", table, prefix=choice([None, None, b"", "a", *OWNERS[:-1]]), limit=choice(LIMITS))
            case "explain":
                timestamp, item_id = self._address()
                if self._once_in(4):
                    return step("explain", table, self._owner)
                return step("explain", table, self._owner, timestamp, id=choice([None, item_id]))
            case "dataset":
                flags = {name: choice([None, True]) for name in ("text", "times", "asynchronous")}
                return step("cold_dataset", table, **flags)
            case "tables":
                return step(choice(["tables", "table_names"]))
            case _:
                tokens = [
                    step(call, choice(["ann", "zoë"])) for call in ("issue_token", "issue_link", "revoke_subject")
                ]
                return choice([step("status"), step("sink_outlook"), step("cold_ray_dataset", table), *tokens])

    def _operate(self) -> Step:
        choice = self._random.choice
        match choice(["wait", "days", "backup"] * 3 + ["stop", "stop", "heal", "restart", "restart", "lose", "close"]):
            case "wait":
                return step("wait")
            case "days":
                return step("pass_days", choice([1, 2, 9, 12]))
            case "stop":
                return step("stop", choice(self._api.cluster.topology.node_names()))
            case "lose":
                return step("lose", f"storage-0-{choice([0, 1, 2])}")
            case "restart":
                return step("restart", choice(["", "storage", "cache", "cold"]))
            case "backup" if self._api.saved is not None and not self._once_in(4):
                return step("restore", groups=choice([1, 2]) if self._api.cluster.shape.buckets > 100 else 1)
            case other:
                return step(other)

    def _refused(self) -> Step:
        choice = self._random.choice
        if self._once_in(5):
            return step("put_in_former_unit", self._table, self._owner)
        if self._once_in(4):
            bound, method = choice(["max_ahead", "max_behind", "token"]), choice(["put_many", "append_many"])
            return step("put_fleet", self._owner, bound, method)
        if self._once_in(5):
            return step("delete_since_digits", self._table, self._owner, choice(BOUNDS), choice([2024, 20240115]))
        method = self._random.choice(list(_VALID))
        name = self._random.choice(list(_VALID[method]))
        return Step("refused", (self._table, method), {**_VALID[method], name: self._random.choice(_BAD[name])})

    # ------------------------------------------------------------ arguments

    def _once_in(self, times: int) -> bool:
        return self._random.randrange(times) == times - 1

    def _few(self) -> Sequence[int]:
        return range(self._random.choice([1, 2, 5, 0]))

    def _keys(self) -> list[Key]:
        return self._api.model.keys(self._table, self._owner)

    def _any_owner(self) -> Owner:
        return self._random.choice(OWNERS) if self._once_in(2) else self._owner

    def _owners(self) -> list[Owner]:
        return [self._any_owner() for _ in self._few()]

    def _value(self) -> bytes:
        self._values += 1
        if self._once_in(8):  # it looks like a head, so it takes the way of a large value at the cost of a small one
            return (MARKER + b"%d" % self._values).ljust(HEAD_BYTES)
        if self._once_in(60):
            return b"m" * MIB + b"%d" % self._values
        return b"m" * MIB if self._once_in(60) else b"" if self._once_in(8) else b"v%d" % self._values

    def _condition(self) -> dict[str, int]:
        version = self._api.model.timeline(self._table, self._owner).version
        wanted = [version, version, version, max(0, version - 1), version + 1, 0, GREATEST]
        return {"if_version": self._random.choice(wanted)} if self._once_in(5) else {}

    def _shortening(self) -> dict[str, int]:
        return self._condition() | ({"keep_last": self._random.choice(KEPT)} if self._once_in(4) else {})

    def _timestamp(self) -> int:
        """Return an edge: of the integers, of a window, of the retention; or a time in the future."""
        model, choice = self._api.model, self._random.choice
        if self._once_in(4):
            return choice([LEAST, LEAST, GREATEST, GREATEST, LEAST + 1, GREATEST - 1, 0, -1])
        if self._once_in(8):  # around the five minutes beyond which appends pass over an item, today or tomorrow
            seconds = choice([60, 290, 310, 3_600, DAY_S, DAY_S + 120])
            return (model.now_us() // 1_000_000 + seconds) * policy_of(self._table).per_second
        if self._once_in(6):
            return START_S * choice([1, 1_000, 1_000_000, 1_000_000_000])  # mostly in another unit
        days = choice([-1, 0, -3, -9, -10, -10, -11, -30, 2])
        return model.midnight(self._table) + days * DAY_S * policy_of(self._table).per_second + choice([0, -1, 1])

    def _key(self) -> Key:
        """Return the key of an item, mostly one near an end of the timeline; or a place beside one; or an edge."""
        keys, choice = self._keys(), self._random.choice
        if not keys or self._once_in(3):
            timestamp, item_id = self._timestamp(), choice(IDS)
        else:
            timestamp, item_id = keys[choice([0, -1, 3, -4, len(keys) // 2, len(keys) // 3]) % len(keys)]
            if self._once_in(4):
                timestamp, item_id = max(LEAST, min(timestamp + choice([0, 1, -1]), GREATEST)), choice(IDS)
        return timestamp, item_id.encode() if isinstance(item_id, str) else item_id

    def _time(self, timestamp: int) -> Any:
        """Return a timestamp, or the same instant as a datetime or an ISO date if there is one."""
        microseconds = timestamp * 1_000_000 // policy_of(self._table).per_second
        if not self._once_in(4) or not -6 * 10**16 < microseconds < 25 * 10**16:
            return timestamp
        time = (EPOCH + timedelta(microseconds=microseconds)).astimezone(timezone(timedelta(hours=-3)))
        if instant(self._table, time) != timestamp:
            return timestamp
        return self._random.choice([time, time.isoformat()])

    def _address(self) -> tuple[Any, str | bytes]:
        timestamp, item_id = self._key()
        return self._time(timestamp), "é" if item_id == "é".encode() else item_id

    def _addresses(self) -> list[tuple[Any, ...]]:
        places = [(self._any_owner(), *self._address()) for _ in self._few()]
        return [place if place[2] else place[:2] for place in places]

    def _own_time(self) -> Any:
        return self._address()[0] if self._once_in(3) else None

    def _bound(self) -> Any:
        timestamp, item_id = self._key()
        match self._random.choice(["time"] * 5 + ["token", "token", "item", "appended", "date", "between"]):
            case "date":
                days = self._api.model.day + self._random.choice([0, -1, -3, -10, 2])
                return str((EPOCH + timedelta(seconds=START_S, days=days)).date())
            case "time":
                return self._time(timestamp)
            case "token":
                return encode_token(item_key(timestamp, item_id))
            case "item":
                return Item(timestamp, b"", item_id, 1, 0)
            case "appended":
                return Appended(timestamp, item_id, 1)
            case _:  # two timestamps of a coarse table, or beyond those of a fine one
                midnight = EPOCH + timedelta(seconds=START_S, days=self._api.model.day - 1)
                ends = [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)]
                return self._random.choice([midnight + timedelta(microseconds=500), *ends])

    def _span(self) -> dict[str, Any]:
        return {name: self._bound() for name in BOUNDS if self._once_in(4)}
