"""Parameters, bodies and results of the routes. The gateway validates with them, and generates OpenAPI from them.

A field `X_base64` replaces `X` if the bytes are not UTF-8 (see `names.py`). Timestamps are strings, because they exceed
JavaScript's safe integers. Bounds in `extra_json_schema` are only documented here. The table enforces them, with better
error messages. Write docstrings for users: they appear in the OpenAPI document.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Raw, Struct, UnsetType

Text = str | UnsetType
Base64 = bytes | UnsetType
Timestamp = Annotated[str, Meta(description="An integer in the table's unit.")]
Time = Annotated[
    str, Meta(min_length=1, description="An integer in the table's unit, or ISO 8601.", examples=["1700000000000000"])
]
Bound = Annotated[str, Meta(min_length=1, description="Exclusive: a time, or a `next`.", examples=["2024-05-01"])]
Since = Annotated[str, Meta(min_length=1, description="Inclusive: a time, or a `next`.", examples=["2024-04-01"])]
Limit = Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": 10_000})]
KeepLast = Annotated[int, Meta(ge=1, description="Delete all but that many of the newest items.")]
AnyUnit = Annotated[
    bool,
    Meta(description="Take numbers in another unit than the table's, as a copy may need."),
]
Json = Annotated[Raw, Meta(description="A value that is JSON, of at most 1 MiB and 32 levels.")] | UnsetType
Values = Annotated[Literal["text", "json"], Meta(description="With `json`, values that are JSON come as `value_json`.")]
WaitSeconds = Annotated[float, Meta(ge=0, le=25, description="How long to wait while there is nothing new.")]
MANY = Meta(extra_json_schema={"maxItems": 10_000})
MAX_TOKEN_LIFE_S = 86_400  # of a derived token

VERSION_HEADER, WRITTEN_HEADER = "Item-Version", "Item-Written-Us"  # metadata sent with a raw value
TIMESTAMP_HEADER = "Item-Timestamp"
UNIT_HEADER = "Units-Per-Second"  # of a request: the unit that its numbers are known to be in
MIN_BYTES_PER_S = 16 << 10  # of a token; clients give up on much slower uploads
PYTHON_AGENT = "timetier-python"  # the light client's User-Agent, which gets error messages in Python's terms
RECORD_PENDING = "record_pending"  # a code of `WriteWarning`


class Strict(Struct, forbid_unknown_fields=True, gc=False):
    """What a client sends. A mistyped name is refused: ignoring `befor` would widen a deletion."""


# ------------------------------------------------------------ queries: `bytes` are percent-encoded, lists repeat


class NoQuery(Strict):
    pass


class ValuesQuery(Strict):
    values: Values = "text"


class OwnerQuery(Strict):
    owner: Annotated[bytes, Meta(description="The owner, if the path has `-` in its place.")] | UnsetType = UNSET


class EraseQuery(OwnerQuery):
    table: Annotated[list[bytes], MANY, Meta(description="Erase from these tables only; `*` for all.")] = []


class ItemQuery(OwnerQuery):
    id: bytes | UnsetType = UNSET


class PopQuery(ItemQuery):
    values: Values = "text"


class ItemWriteQuery(ItemQuery):
    unchanged_since: Annotated[int, Meta(ge=0, description="Only if unchanged since that version.")] | UnsetType = UNSET


class PutQuery(ItemWriteQuery):
    any_unit: AnyUnit = False


class WriteManyQuery(Strict):
    any_unit: AnyUnit = False


class AppendQuery(OwnerQuery):
    any_unit: AnyUnit = False
    timestamp: Time | UnsetType = UNSET
    keep_last: KeepLast | UnsetType = UNSET


class SpanQuery(OwnerQuery):
    since: Since | UnsetType = UNSET
    before: Bound | UnsetType = UNSET
    after: Bound | UnsetType = UNSET
    before_id: Annotated[bytes, Meta(description="With the time `before`: an item as the bound.")] | UnsetType = UNSET
    after_id: Annotated[bytes, Meta(description="With the time `after`: an item as the bound.")] | UnsetType = UNSET
    since_id: Annotated[bytes, Meta(description="With the time `since`: an item as the bound.")] | UnsetType = UNSET


class CountQuery(SpanQuery):
    limit: Annotated[int, Meta(ge=1, description="Stop counting at this number.")] | UnsetType = UNSET


class PageQuery(SpanQuery):
    limit: Limit = 20
    oldest_first: bool = False
    values: Values = "text"


class BatchQuery(OwnerQuery):
    any_unit: AnyUnit = False


DryRun = Annotated[bool, Meta(description="Write nothing; respond with 412 unless there is surely nothing to delete.")]


class DeleteRangeQuery(SpanQuery):
    dry_run: DryRun = False
    any_unit: AnyUnit = False
    keep_last: KeepLast | UnsetType = UNSET


Partial = Annotated[bool, Meta(description="Leave out the owners that can't be read now, and name them in `missing`.")]


class FeedQuery(ValuesQuery):
    owner: Annotated[list[bytes], MANY] = []
    limit: Limit = 20
    before: Bound | UnsetType = UNSET
    after: Bound | UnsetType = UNSET
    since: Since | UnsetType = UNSET
    partial: Partial = False


class ChangesQuery(Strict):
    cursor: Annotated[str, Meta(description="The `cursor` of the previous page.")] | UnsetType = UNSET
    wait_s: WaitSeconds = 0.0


class OwnersQuery(Strict):
    prefix: bytes = b""
    after: Annotated[str, Meta(description="The `next` of the previous page.")] | UnsetType = UNSET
    limit: Limit = 1_000


# ------------------------------------------------------------ bodies


class Owner(Strict):
    """Has either `owner` or `owner_base64`."""

    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class Key(Owner, kw_only=True):
    """The address of an item. Without an id, the id is empty."""

    timestamp: Time
    id: Text = UNSET
    id_base64: Base64 = UNSET


class PutItem(Key, kw_only=True):
    """Has one of `value`, `value_base64` and `value_json`."""

    value: Text = UNSET
    value_base64: Base64 = UNSET
    value_json: Json = UNSET


class AppendItem(Owner):
    """Has one of `value`, `value_base64` and `value_json`. Without a timestamp it gets the store's time."""

    value: Text = UNSET
    value_base64: Base64 = UNSET
    timestamp: Time | UnsetType = UNSET
    value_json: Json = UNSET


class PageOf(Owner):
    """An owner, and the bounds of its page."""

    before: Bound | UnsetType = UNSET
    since: Since | UnsetType = UNSET
    after: Bound | UnsetType = UNSET


class PutBody(Strict):
    """`turns`: with `Idempotency-Whole`, for each item the number of earlier batches that had its owner."""

    items: Annotated[list[PutItem], MANY]
    turns: Annotated[list[Annotated[int, Meta(ge=0, le=(1 << 53) - 1)]], MANY] | UnsetType = UNSET


class AppendBody(Strict):
    items: Annotated[list[AppendItem], MANY]
    keep_last: KeepLast | UnsetType = UNSET


class PutOperation(Strict, tag_field="op", tag="put"):
    """Has one of `value`, `value_base64` and `value_json`."""

    timestamp: Time
    id: Text = UNSET
    id_base64: Base64 = UNSET
    value: Text = UNSET
    value_base64: Base64 = UNSET
    value_json: Json = UNSET


class AppendOperation(Strict, tag_field="op", tag="append"):
    """Has one of `value`, `value_base64` and `value_json`."""

    timestamp: Time | UnsetType = UNSET
    value: Text = UNSET
    value_base64: Base64 = UNSET
    value_json: Json = UNSET


class DeleteOperation(Strict, tag_field="op", tag="delete"):
    timestamp: Time
    id: Text = UNSET
    id_base64: Base64 = UNSET


class DeleteRangeOperation(Strict, tag_field="op", tag="delete_range"):
    """Has at least one of `since`, `after` and `before`."""

    after: Bound | UnsetType = UNSET
    before: Bound | UnsetType = UNSET
    since: Since | UnsetType = UNSET


class ClearOperation(Strict, tag_field="op", tag="clear"):
    pass


Operation = PutOperation | AppendOperation | DeleteOperation | DeleteRangeOperation | ClearOperation


class BatchBody(Strict):
    operations: Annotated[list[Operation], MANY, Meta(min_length=1, examples=[[{"op": "append", "value": "hello"}]])]


class KeysBody(Strict):
    keys: Annotated[list[Key], MANY]


class BatchSize(Strict):
    """A batch of a bulk write: the number of its `first` row, counted from 0, and how many `rows` it has.

    In a request, name the owner of that row: then it does not depend on another storage group.
    """

    first: Annotated[int, Meta(ge=0, le=(1 << 53) - 1)]
    rows: Annotated[int, Meta(ge=1, le=10_000)]
    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class TimelinesBody(Strict):
    owners: Annotated[list[PageOf], MANY]
    limit: Limit = 20


class FeedBody(Strict):
    owners: Annotated[list[Owner], MANY]
    limit: Limit = 20
    before: Bound | UnsetType = UNSET
    after: Bound | UnsetType = UNSET
    since: Since | UnsetType = UNSET
    partial: Partial | UnsetType = UNSET


class AggregateBody(Strict):
    """What to aggregate.

    `every` is `day` or `month` in a `zone` (UTC by default); or a duration such as `15m` or `1h`, or an integer in the
    table's unit, both counted from 1970 in UTC. Without it each owner has one period. A date is a day of the zone.

    `fields` are keys at the top level of values that are JSON objects. They may hold numbers, and decimal text such as
    "12.50". A missing or null field is left out. Any other value fails the request, unless `bad_values` is `return`.
    """

    owners: Annotated[list[Owner], MANY]
    every: Annotated[str, Meta(examples=["1h", "day"])] | UnsetType = UNSET
    zone: Annotated[str, Meta(examples=["Europe/Berlin"])] | UnsetType = UNSET
    since: Since | UnsetType = UNSET
    before: Bound | UnsetType = UNSET
    after: Bound | UnsetType = UNSET
    fields: Annotated[list[str], Meta(extra_json_schema={"maxItems": 32})] = []
    bad_values: Literal["raise", "return"] = "raise"


Subject = Annotated[
    str,
    Meta(description="The end user.", examples=["ann"], extra_json_schema={"minLength": 1, "maxLength": 255}),
]
TimeBound = Annotated[float, Meta(ge=1, le=7e9)] | None


class Rates(Strict, kw_only=True):
    """Limits for all requests of one subject at one gateway."""

    requests_per_s: Annotated[float, Meta(ge=0.01, le=1e9)] | UnsetType = UNSET
    bytes_per_s: Annotated[int, Meta(ge=MIN_BYTES_PER_S, le=1 << 50)] | UnsetType = UNSET


class IssueBody(Rates):
    """The rights of a new token, which cannot exceed the rights of your own token.

    Pass exactly one of `owners`, `prefix` (or `prefix_base64`) and `all_owners`. `all_owners` grants every owner that
    your token can access, and an empty list of `owners` none. `tables` is required unless your token is for a single
    table; `*` means all. A prefix must not end in a letter or digit.

    `max_ahead_s` and `max_behind_s` limit how far from now the timestamp of a written item may be. Pass null to inherit
    your token's limit. Both limits and `expires_in_s` are capped at those of your token.

    With `author_field`, every value written must be a JSON object in which that field equals `subject`.

    `max_value_bytes` limits each value written. `requests_per_s` and `bytes_per_s` limit the subject at each gateway.
    """

    subject: Subject
    verbs: Annotated[list[Literal["read", "write", "append", "delete", "list"]], Meta(min_length=1)]
    tables: Annotated[list[str], Meta(min_length=1, max_length=32)] | UnsetType = UNSET
    owners: Annotated[list[Owner], Meta(max_length=100)] | UnsetType = UNSET
    prefix: Text = UNSET
    prefix_base64: Base64 = UNSET
    all_owners: bool = False
    expires_in_s: Annotated[float, Meta(ge=1, le=MAX_TOKEN_LIFE_S)] = 3_600
    max_ahead_s: TimeBound = 300
    max_behind_s: TimeBound = 300
    author_field: Annotated[str, Meta(pattern="^[A-Za-z0-9_-]{1,64}$")] | UnsetType = UNSET
    max_value_bytes: Annotated[int, Meta(ge=1, le=1 << 50)] | UnsetType = UNSET


# No parameter has a slash: browsers take the last type of a list, as in `image/png;a=b,text/html`.
_TYPE = "((image|video|audio)/[A-Za-z0-9._-]{1,64}|application/octet-stream)"
_PARAMETER = '( ?; ?[A-Za-z0-9_-]{1,32}=([A-Za-z0-9.,_+-]{1,128}|"[A-Za-z0-9., _+-]{1,128}"))'
MediaType = Annotated[str, Meta(pattern=f"^{_TYPE}{_PARAMETER}{{0,4}}$", examples=["image/png"])]


class LinkBody(Rates):
    """The item that a new link stands for.

    `content_type` is sent with the value. It must be a type of image, video or audio, and not SVG, which has scripts.
    It may have parameters, as in `audio/webm;codecs=opus`. `filename` is the name under which browsers save the value.
    With a `subject`, the link ends when that subject is revoked, and counts towards its limits.
    """

    table: str
    timestamp: Time
    owner: Text = UNSET
    owner_base64: Base64 = UNSET
    id: Text = UNSET
    id_base64: Base64 = UNSET
    subject: Subject | UnsetType = UNSET
    content_type: MediaType | UnsetType = UNSET
    expires_in_s: Annotated[float, Meta(ge=1, le=MAX_TOKEN_LIFE_S)] = 300
    filename: Annotated[str, Meta(min_length=1, max_length=255)] | UnsetType = UNSET


class RevokeBody(Strict):
    subject: Subject


# ------------------------------------------------------------ results: clients ignore fields that they don't know


class WriteWarning(Struct):
    """A warning about a write. A response has at most one warning for each `code`. Later releases may add codes.

    `record_pending` means that an erasure has succeeded, but a folder of backups has yet to get its record, which
    follows by itself.
    """

    code: str
    message: str


Warnings = (
    Annotated[list[WriteWarning], Meta(description="Only at the top of a response, if there are any.")] | UnsetType
)


class Written(Struct):
    """The timeline's version after the write."""

    version: int
    warnings: Warnings = UNSET


class Versions(Struct):
    """For each item, the version of its timeline after the write."""

    versions: list[int]
    warnings: Warnings = UNSET


class Appended(Struct, gc=False):
    """Where an item was appended, and the timeline's version after the write."""

    timestamp: Timestamp
    version: int
    id: Text = UNSET
    id_base64: Base64 = UNSET
    warnings: Warnings = UNSET


class AppendedMany(Struct):
    items: list[Appended]
    warnings: Warnings = UNSET


class Applied(Struct):
    """The timeline's version after a batch, and where its appended items are."""

    version: int
    appended: list[Appended]
    warnings: Warnings = UNSET


class WithJson(Struct, kw_only=True, gc=False):
    value_json: Json = UNSET


class Item(WithJson, gc=False):
    """An item of a timeline.

    `version` is the timeline's version when the item was written. `written_us` is the time of that write, in
    microseconds since 1970.
    """

    timestamp: Timestamp
    version: int
    written_us: int
    id: Text = UNSET
    id_base64: Base64 = UNSET
    value: Text = UNSET
    value_base64: Base64 = UNSET


class FeedItem(Item, gc=False):
    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class Popped(Struct):
    """The item that was deleted; null if there was none."""

    item: Item | None


class Page(Struct):
    """A page of a timeline.

    To get the next page, pass `next` as `before` (or as `after`, with `oldest_first`). You have reached the end only
    when `next` is null, even if a page has fewer items than you asked for.
    """

    items: list[Item]
    version: int
    next: str | None


class MissingOwner(Struct):
    """Has either `owner` or `owner_base64`."""

    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class Feed(Struct):
    """A page of a feed.

    To get older items, pass `next` as `before`. It is null on the last page. `newest` is the position of the first
    item: as `before` it selects all older items.

    To follow a feed, open a watch of its owners, and read the feed after the `start` event. Don't poll it with `after`
    or `since`: that misses items, because one may be written after another owner's item that has a newer timestamp.

    Only with `partial`, `missing` names the owners that can't be read now. The next page does not make up for their
    items.
    """

    items: list[FeedItem]
    next: str | None
    newest: str | None
    missing: list[MissingOwner] | UnsetType = UNSET


class Items(Struct):
    """The item for each key, or null if it does not exist.

    If `more` is true, the response reached its size limit and covers only the first keys. Request the rest again.
    """

    items: list[Item | None]
    more: bool


class Pages(Struct):
    """A page for each owner.

    If `more` is true, the response reached its size limit and covers only the first owners. Request the rest again.
    """

    pages: list[Page]
    more: bool


class Count(Struct):
    count: int


Figure = Annotated[int | float | str | None, Meta(description="Text for decimals, and for integers from 2^53 on.")]


class FieldSummary(Struct, gc=False):
    """One field in one period: the `count` of its numbers, figures that are null without any, and how many were `bad`.

    A `sum` is exact unless the period has a float.
    """

    count: int
    min: Figure
    max: Figure
    sum: Figure
    last: Figure
    bad: int


class Period(Struct, gc=False):
    """The items of one owner in the period that begins at `start`, which is null without `every`."""

    start: Timestamp | None
    count: int
    fields: dict[str, FieldSummary]
    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class Periods(Struct):
    """The periods that have items: by owner in the order of the request, and then oldest first."""

    periods: list[Period]


class OwnerFacts(Struct):
    """An owner, with its `newest` timestamp and its number of `items`. Unless `exact`, that number is a lower bound."""

    newest: Timestamp
    items: int
    exact: bool
    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class OwnersPage(Struct):
    """A page of owners. Pass `next` as `after` to continue, even if the page is empty. At the end, `next` is null."""

    owners: list[OwnerFacts]
    next: str | None


class ChangedOwner(Struct):
    """An owner whose timeline has changed, and has reached at least `version`."""

    version: int
    owner: Text = UNSET
    owner_base64: Base64 = UNSET


class ChangesPage(Struct):
    """A page of changed owners.

    `more` is false once you are up to date. If `restart` is true, this page and the following pages list all owners.
    """

    changed: list[ChangedOwner]
    cursor: str
    more: bool
    restart: bool


class Policy(Struct):
    """A table's policy. Durations are in timestamp units, of which `per_second` make a second. 0 means no limit.

    `has_times` is false if its timestamps are other numbers, such as sequence numbers or Snowflake ids.
    """

    per_second: int
    cold_after: Timestamp
    window: Timestamp
    retention: Timestamp
    keep_last: int
    idle_after: Timestamp
    max_ahead: Timestamp = "0"
    max_behind: Timestamp = "0"
    has_times: bool = True


class TableFacts(Struct):
    """A table with its policy and size.

    `configured` is false if the table uses the default policy. `exact` is false if the sizes are estimates.
    """

    name: str
    policy: Policy | None
    configured: bool
    owners: int
    items: int
    nbytes: int
    exact: bool


class TableNames(Struct):
    names: list[str]


class Tables(Struct):
    tables: list[TableFacts]


class ErasedOwner(Struct):
    """How many `items` were found in each table in which a timeline of the owner was erased; null if uncounted.

    `kept`, if tables were chosen: the same for the token's other tables in which the owner still has items.
    """

    items: dict[str, int | None]
    kept: dict[str, int | None] | UnsetType = UNSET
    warnings: Warnings = UNSET


class DroppedTable(Struct):
    """The result of dropping a table.

    `timelines` is the number of timelines deleted. `expired_before` is null unless the table's horizon could not be
    removed: then items with an earlier timestamp are refused until a run of the sink has lowered it.
    """

    timelines: int
    expired_before: Timestamp | None


class TokenFacts(Struct):
    """The rights of a token.

    In `tables`, `*` means all tables. `owners`, or a non-empty `owner` or `prefix`, limits the token to those owners.
    `expires` is in seconds since 1970. A token issued to an end user has a `subject`, and the `name` of its issuer.

    `policies` has the policies of the token's configured tables. `default_policy` applies to all other tables.

    `now_us` is the gateway's clock, in microseconds since 1970. `max_ahead_s` and `max_behind_s` limit by how many
    seconds the timestamp of a written item may differ from that clock. `cluster_version` rises when an upgrade is
    finished.
    """

    name: str
    tables: list[str]
    verbs: list[str]
    expires: float | None
    cluster_id: str
    policies: dict[str, Policy]
    default_policy: Policy | None
    now_us: int
    owner: Text = UNSET
    owner_base64: Base64 = UNSET
    prefix: Text = UNSET
    prefix_base64: Base64 = UNSET
    max_ahead_s: float | None = None
    max_behind_s: float | None = None
    subject: Text = UNSET
    owners: list[Owner] | UnsetType = UNSET
    author_field: Text = UNSET
    max_value_bytes: int | UnsetType = UNSET
    requests_per_s: float | UnsetType = UNSET
    bytes_per_s: int | UnsetType = UNSET
    cluster_version: int = 0


class IssuedToken(Struct):
    """A new token. `expires` is in seconds since 1970."""

    token: str
    expires: float


class IssuedLink(Struct):
    """A new link. `path` goes behind the address of any gateway. `expires` is in seconds since 1970."""

    path: str
    expires: float


class RevokedSubject(Struct):
    subject: str
