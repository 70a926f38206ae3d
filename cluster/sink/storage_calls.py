"""The sink's queries to storage nodes, with fail-over: tables, versions, deletions and links. *Pure* (scripts)."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple, TypeVar

from ..blocks.link import RECORDS_AT, Link, decode_link
from ..errors import InvalidRequest, ProtocolError, Unavailable
from ..keys import MIN_TIMESTAMP, is_internal, is_parts_table, item_key, split_item_key, system_timeline
from ..messages import (
    POINT,
    PUT,
    RANGE,
    AskTables,
    Check,
    Checked,
    Failure,
    Message,
    Tables,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from ..scripting.bucket_ownership import MOVE_ATTEMPTS, ask_group, await_move, groups_to_list, served_versions
from ..scripting.effects import Call, CallFailed, Script, Sleep, reason_of
from ..scripting.view import View
from ..support.backoff import pause_before_s
from ..timelines.deleted_spans import DeletedSpans
from .settings import SinkSettings

M = TypeVar("M", bound=Message)

_RECORDS_PREFIX = item_key(RECORDS_AT)[:8]
_LINKS_PER_PAGE = 64
_BUCKETS_AT_ONCE = 16
ALL_REPLICAS = slice(None)
_OWNERS_AT_ONCE = 1_000
_NO_ITEM = item_key(MIN_TIMESTAMP)


class StoredLink(NamedTuple):
    """A link, and when it was written: microseconds since 1970, by a storage node's clock."""

    link: Link
    written_us: int


def ask_first(
    view: View, nodes: Sequence[str], message: Message, want: type[M], settings: SinkSettings, *, attempts: int = 0
) -> Script[tuple[str, M]]:
    """Return (node, response) of the first node whose response is a `want`. Raises Unavailable with the last reason.

    Nodes that failed recently are asked last. A rejection that other nodes would repeat is raised at once, as
    InvalidRequest.
    """
    reason = "there is no node to ask"
    for attempt in range(attempts or settings.attempts):
        if attempt:
            yield Sleep(pause_before_s(attempt, settings.back_off_s))
        for node in sorted(nodes, key=view.is_suspect):
            (answer,) = yield [Call(node, message, settings.call_timeout_s)]
            if isinstance(answer, want):
                view.trust(node)
                return node, answer
            reason = f"{node}: {reason_of(answer)}"
            if isinstance(answer, CallFailed):
                view.suspect(node)
            elif isinstance(answer, Failure) and answer.kind in ("InvalidRequest", "TooLarge"):
                raise InvalidRequest(reason)
    raise Unavailable(f"no answer to {type(message).__name__} ({reason})")


def ask_listed_group(
    view: View, group: int, query: Message, want: type[M], settings: SinkSettings, replicas: slice = ALL_REPLICAS
) -> Script[M | None]:
    """Return the response of a replica of one of the `groups_to_list`, or None: see `ask_group`."""
    found = yield from ask_group(
        view, group, lambda: ask_first(view, view.routing.storage_nodes(group)[replicas], query, want, settings)
    )
    return None if found is None else found[1]


def tables_in_use(
    view: View,
    settings: SinkSettings,
    *,
    any_will_do: bool = False,
    replicas: slice = ALL_REPLICAS,
    groups: Container[int] | None = None,
) -> Script[list[bytes]]:
    """Return the applications' tables that have rows or cold links anywhere, sorted. Raises Unavailable.

    A table with a retention counts even if it has only a horizon, which must keep advancing. `any_will_do`: return as
    soon as one is found. `replicas`: those of each group of which one is asked. `groups`: None for all.
    """
    names: set[bytes] = set()
    routing = view.routing
    for group in groups_to_list(view):
        bucket = 0 if groups is None or group in groups else -1
        while bucket >= 0:
            answer = yield from ask_listed_group(view, group, AskTables(bucket), Tables, settings, replicas)
            if answer is None:
                break
            names.update(name for name in answer.names if not is_internal(name))
            policies = {name: routing.topology.policy(name.decode()) for name in answer.emptied}
            names.update(name for name, policy in policies.items() if policy is not None and policy.retention)
            if names and any_will_do:
                return sorted(names)
            bucket = answer.next_bucket
    return sorted(names)


def current_versions(view: View, timelines: Sequence[bytes], settings: SinkSettings) -> Script[dict[bytes, int]]:
    """Return for each timeline a version that is at least every version acknowledged before this call.

    The timelines may be of any storage groups, and may be moving between them. Raises Unavailable.
    """
    floors: dict[bytes, int] = {}
    left = list(timelines)
    for attempt in range(MOVE_ATTEMPTS):
        if attempt:
            yield from await_move(view, attempt)
        routing = view.routing
        by_group: dict[int, list[bytes]] = {}
        for timeline, group in zip(left, routing.storage_groups(left), strict=True):
            by_group.setdefault(group, []).append(timeline)
        for group, its in by_group.items():
            for start in range(0, len(its), _OWNERS_AT_ONCE):
                part = its[start : start + _OWNERS_AT_ONCE]
                try:
                    floors.update(
                        (yield from served_versions(view, routing.storage_nodes(group), part, settings.call_timeout_s))
                    )
                except Unavailable:
                    yield from await_move(view, 1)
                    if group in view.routing.storage_groups(part):
                        raise  # else the group was removed
        left = [timeline for timeline in left if timeline not in floors]
        if not left:
            return floors
    raise Unavailable(f"{len(left)} timelines are moving to another storage group, and none serves them")


def deletions(
    view: View, timelines: list[bytes], settings: SinkSettings
) -> Script[dict[bytes, tuple[int, DeletedSpans]]]:
    """Return for each timeline of one bucket the version up to which it is wiped, and its deleted spans.

    No acknowledged deletion is missing: a majority reports a lower bound of each timeline's version; a replica that has
    applied that version reports what was deleted. Raises Unavailable.
    """
    found: dict[bytes, tuple[int, DeletedSpans]] = {}
    for start in range(0, len(timelines), _OWNERS_AT_ONCE):
        left = timelines[start : start + _OWNERS_AT_ONCE]
        floors = yield from current_versions(view, left, settings)
        for attempt in range(MOVE_ATTEMPTS):
            if attempt:
                yield from await_move(view, attempt)
            may_have_moved = False
            for node in sorted(view.routing.storage_order(left[0]), key=view.is_suspect):
                count = len(left)
                wants, bounds = bytes((POINT,)) * count, [_NO_ITEM] * count
                message = Check(left, pack_i64([-1] * count), wants, bounds, bytes(4 * count))
                (answer,) = yield [Call(node, message, settings.call_timeout_s)]
                if not isinstance(answer, Checked) or not len(answer.wiped) == len(answer.chosen) == 8 * count:
                    continue
                answers = list(zip(left, unpack_i64(answer.chosen), unpack_i64(answer.wiped), strict=True))
                erased = {left[one.index]: one.deleted_spans for one in answer.erased if one.index < count}
                found.update({t: (wiped, erased.get(t, ())) for t, chosen, wiped in answers if chosen >= floors[t]})
                may_have_moved |= any(chosen < 0 for _, chosen, _ in answers)
                left = [timeline for timeline in left if timeline not in found]
                if not left:
                    break
            if not left or not may_have_moved:
                break
        if left:
            raise Unavailable("no up-to-date replica reports what was deleted of these timelines")
    return found


def strong_links(
    view: View, buckets: Sequence[int], settings: SinkSettings, *, owners: bool = True
) -> Script[dict[int, list[Link]]]:
    """Return the links of many buckets, of all tables; no acknowledged link is missing.

    `owners`: see `links_since`. Raises Unavailable, ProtocolError.
    """
    timelines = {system_timeline(bucket): bucket for bucket in buckets}
    found = yield from current_versions(view, list(timelines), settings)
    floors = {timelines[key]: version for key, version in found.items()}
    return (yield from links_since(view, floors, settings, owners=owners))


def strong_stored_links(view: View, bucket: int, settings: SinkSettings) -> Script[list[StoredLink]]:
    """Return the `strong_links` of one bucket with their times. Raises Unavailable, ProtocolError."""
    timeline = system_timeline(bucket)
    versions = yield from current_versions(view, [timeline], settings)
    return (yield from _read_stored_links(view, bucket, versions[timeline], settings))


def links_since(
    view: View, floors: Mapping[int, int], settings: SinkSettings, *, owners: bool = True
) -> Script[dict[int, list[Link]]]:
    """Return the links of many buckets, of all tables, at or after the given versions of their system timelines.

    `owners`: False omits the links' owners, which take gigabytes for many buckets. Raises Unavailable, ProtocolError.
    """
    links: dict[int, list[Link]] = {}
    buckets = [bucket for bucket, floor in floors.items() if floor]
    for start in range(0, len(buckets), _BUCKETS_AT_ONCE):
        part = buckets[start : start + _BUCKETS_AT_ONCE]
        timelines = [system_timeline(bucket) for bucket in part]
        nodes = [min(view.routing.storage_order(timeline), key=view.is_suspect) for timeline in timelines]
        answers = yield [
            Call(node, _links_query(timeline, b""), settings.call_timeout_s)
            for node, timeline in zip(nodes, timelines, strict=True)
        ]
        for bucket, node, answer in zip(part, nodes, answers, strict=True):
            try:
                found, more = _links_in(node, answer, floors[bucket])
            except (Unavailable, ProtocolError):
                found, more = [], b"another replica may do better"
            if more:
                found = yield from _read_stored_links(view, bucket, floors[bucket], settings)
            links[bucket] = [one.link if owners else one.link.without_owners() for one in found]
    return {bucket: links.get(bucket, []) for bucket in floors}


def read_links(view: View, bucket: int, version: int, settings: SinkSettings) -> Script[list[Link]]:
    """Return all links of a bucket, of all tables, at or after `version` of its system timeline.

    One replica that has applied that version is enough, because only the state at that version is needed. Raises
    Unavailable, ProtocolError.
    """
    stored = yield from _read_stored_links(view, bucket, version, settings)
    return [one.link for one in stored]


def _read_stored_links(view: View, bucket: int, version: int, settings: SinkSettings) -> Script[list[StoredLink]]:
    timeline = system_timeline(bucket)
    reason = ""
    for attempt in range(MOVE_ATTEMPTS):
        if attempt:
            yield from await_move(view, attempt)
        group = view.routing.storage_group_of(bucket)
        may_have_moved = False
        for node in sorted(view.routing.storage_order(timeline), key=view.is_suspect):
            try:
                return (yield from _read_links_of(node, timeline, version, settings))
            except _NotServed as error:
                may_have_moved, reason = True, error.message
            except (Unavailable, ProtocolError) as error:
                reason = error.message
        if not may_have_moved and view.routing.storage_group_of(bucket) == group:
            break
    raise Unavailable(f"the links of bucket {bucket} can't be read ({reason})")


class _NotServed(Unavailable):
    """A replica does not serve the bucket."""


def _read_links_of(node: str, timeline: bytes, version: int, settings: SinkSettings) -> Script[list[StoredLink]]:
    links: list[StoredLink] = []
    before, first_version = b"", 0
    while True:
        (answer,) = yield [Call(node, _links_query(timeline, before), settings.call_timeout_s)]
        found, floor = _links_in(node, answer, version)
        if not before:
            first_version = unpack_i64(answer.chosen)[0]
        elif _has_later_window(answer, first_version):  # it may have been merged with those read so far, or split
            links, before = [], b""
            continue
        links += found
        if not floor:
            return links
        if before and floor >= before:
            raise ProtocolError(f"{node}: reading the links makes no progress")
        before = floor


def _has_later_window(page: Checked, version: int) -> bool:
    """Return whether a page of a system timeline has a link of items that was written after a version."""
    later = [key for key, entry in zip(page.keys, unpack_i64(page.versions), strict=True) if entry > version]
    return any(not is_record(key) and not is_parts_table(split_item_key(key)[1]) for key in later)


def _links_query(timeline: bytes, before: bytes) -> Check:
    return Check([timeline], pack_i64([-1]), bytes((RANGE,)), [before], pack_u32([_LINKS_PER_PAGE]))


def _links_in(node: str, answer: Message | CallFailed, version: int) -> tuple[list[StoredLink], bytes]:
    """Return the links of a page of a system timeline, and where the next page begins (b"" at the end)."""
    if not isinstance(answer, Checked):
        raise Unavailable(f"{node}: {reason_of(answer)}")
    if (
        answer.payloads != bytes((RANGE,))
        or len(answer.floors) != 1
        or len(answer.chosen) != 8
        or len(answer.keys) != len(answer.values)
        or len(answer.written) != 8 * len(answer.keys)
    ):
        raise ProtocolError(f"{node}: malformed response to Check")
    chosen = unpack_i64(answer.chosen)[0]
    if chosen < 0:  # or it lags behind its links, or is in doubt about a horizon
        raise _NotServed(f"{node} does not serve this bucket")
    if chosen < version:
        raise Unavailable(f"{node} has not applied version {version} yet")
    rows = zip(answer.keys, answer.kinds, answer.values, unpack_i64(answer.written), strict=True)
    links = [
        StoredLink(decode_link(value), written_us)
        for key, kind, value, written_us in rows
        if kind == PUT and not is_record(key)
    ]
    return links, answer.floors[0]


def is_record(key: bytes) -> bool:
    """Return whether an item of a system timeline is a fence or a horizon, not a link."""
    return key.startswith(_RECORDS_PREFIX)
