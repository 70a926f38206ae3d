"""The sink's queries to storage nodes, with fail-over: tables, versions, deletions and links. *Pure* (scripts)."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import NamedTuple, TypeVar

from ...errors import ProtocolError, Unavailable
from ...infra.scripting.bucket_ownership import (
    TIMELINES_AT_ONCE,
    by_group,
    served_versions,
)
from ...infra.scripting.effects import Script, side_by_side
from ...infra.scripting.replicas import Ask, NotServed, Query, ask_any
from ...infra.scripting.stored_tables import stored_tables
from ...infra.scripting.view import View
from ...model.blocks.link import RECORDS_AT, Link, decode_link
from ...model.keys import MIN_TIMESTAMP, is_internal, is_parts_table, item_key, split_item_key, system_timeline
from ...model.messages import (
    POINT,
    PUT,
    RANGE,
    Check,
    Checked,
    Tables,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from ...model.timelines.deleted_spans import DeletedSpans
from .settings import SinkSettings

T = TypeVar("T")

_RECORDS_PREFIX = item_key(RECORDS_AT)[:8]
_LINKS_PER_PAGE = 64
_BUCKETS_AT_ONCE = 16
_NO_ITEM = item_key(MIN_TIMESTAMP)


class StoredLink(NamedTuple):
    """A link, and when it was written: microseconds since 1970, by a storage node's clock."""

    link: Link
    written_us: int


def tables_in_use(
    view: View,
    settings: SinkSettings,
    *,
    any_will_do: bool = False,
    of_majority: bool = False,
    groups: Container[int] | None = None,
) -> Script[list[bytes]]:
    """Return the applications' tables that have rows or cold links anywhere, sorted. Raises Unavailable.

    A table with a retention counts even if it has only a horizon, which must keep advancing. The options are those of
    `stored_tables`.
    """

    def in_use(answer: Tables) -> list[bytes]:
        policies = {name: view.routing.topology.policy(name.decode()) for name in answer.emptied}
        expiring = [name for name, policy in policies.items() if policy is not None and policy.retention]
        return [name for name in answer.names if not is_internal(name)] + expiring

    names = yield from stored_tables(
        view, settings.timeouts, in_use, any_will_do=any_will_do, of_majority=of_majority, groups=groups
    )
    return sorted(names)


def current_versions(view: View, timelines: Sequence[bytes], settings: SinkSettings) -> Script[dict[bytes, int]]:
    """Return for each timeline a version that is at least every version acknowledged before this call.

    The timelines may be of any storage groups, and may be moving between them. Raises Unavailable.
    """

    def ask(group: int, part: list[bytes]) -> Script[dict[bytes, int]]:
        return served_versions(view, view.routing.storage_nodes(group), part, settings.call_timeout_s)

    return by_group(view, timelines, ask)


def _ask_about(view: View, timeline: bytes, ask: Ask[T]) -> Script[T]:
    """Return the answer of any replica of the group that serves a timeline. Raises Unavailable."""

    def ask_its_group(group: int, part: list[bytes]) -> Script[dict[bytes, T]]:
        return {timeline: (yield from ask_any(view, view.routing.storage_order(timeline), ask))}

    return (yield from by_group(view, [timeline], ask_its_group))[timeline]


def deletions(
    view: View, timelines: list[bytes], settings: SinkSettings
) -> Script[dict[bytes, tuple[int, DeletedSpans]]]:
    """Return for each timeline of one bucket the version up to which it is wiped, and its deleted spans.

    No acknowledged deletion is missing: a majority reports a lower bound of each timeline's version; a replica that has
    applied that version reports what was deleted. Raises Unavailable.
    """
    found: dict[bytes, tuple[int, DeletedSpans]] = {}

    def add(floors: dict[bytes, int], view: View, node: str) -> Script[None]:
        left = [timeline for timeline in floors if timeline not in found]
        count = len(left)
        message = Check(left, pack_i64([-1] * count), bytes((POINT,)) * count, [_NO_ITEM] * count, bytes(4 * count))
        query = Query(message, Checked, settings.timeouts, lambda one: len(one.wiped) == len(one.chosen) == 8 * count)
        answer = yield from query(view, node)
        answers = list(zip(left, unpack_i64(answer.chosen), unpack_i64(answer.wiped), strict=True))
        erased = {left[one.index]: one.deleted_spans for one in answer.erased if one.index < count}
        found.update({t: (wiped, erased.get(t, ())) for t, chosen, wiped in answers if chosen >= floors[t]})
        for timeline, chosen, _ in sorted(answers, key=itemgetter(1)):
            _require_version(node, chosen, floors[timeline])

    for start in range(0, len(timelines), TIMELINES_AT_ONCE):
        floors = yield from current_versions(view, timelines[start : start + TIMELINES_AT_ONCE], settings)
        if floors.keys() - found.keys():
            yield from _ask_about(view, timelines[start], partial(add, floors))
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

    def read(bucket: int) -> Script[None]:
        found = yield from read_links(view, bucket, floors[bucket], settings)
        links[bucket] = found if owners else [link.without_owners() for link in found]

    buckets = [bucket for bucket, floor in floors.items() if floor]
    for start in range(0, len(buckets), _BUCKETS_AT_ONCE):
        yield from side_by_side(list(map(read, buckets[start : start + _BUCKETS_AT_ONCE])))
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
    return _ask_about(view, timeline, partial(_read_links_of, timeline, version, settings))


def _read_links_of(
    timeline: bytes, version: int, settings: SinkSettings, view: View, node: str
) -> Script[list[StoredLink]]:
    links: list[StoredLink] = []
    before, first_version = b"", 0
    while True:
        message = Check([timeline], pack_i64([-1]), bytes((RANGE,)), [before], pack_u32([_LINKS_PER_PAGE]))
        page = yield from Query(message, Checked, settings.timeouts, _is_page)(view, node)
        _require_version(node, unpack_i64(page.chosen)[0], version)
        if not before:
            first_version = unpack_i64(page.chosen)[0]
        elif _has_later_window(page, first_version):  # it may have been merged with those read so far, or split
            links, before = [], b""
            continue
        links += _links_in(page)
        if not (floor := page.floors[0]):  # where the next page begins
            return links
        if before and floor >= before:
            raise ProtocolError(f"{node}: reading the links makes no progress")
        before = floor


def _has_later_window(page: Checked, version: int) -> bool:
    """Return whether a page of a system timeline has a link of items that was written after a version."""
    later = [key for key, entry in zip(page.keys, unpack_i64(page.versions), strict=True) if entry > version]
    return any(not is_record(key) and not is_parts_table(split_item_key(key)[1]) for key in later)


def _is_page(answer: Checked) -> bool:
    is_one_range = answer.payloads == bytes((RANGE,)) and len(answer.floors) == 1 and len(answer.chosen) == 8
    return is_one_range and len(answer.keys) == len(answer.values) and len(answer.written) == 8 * len(answer.keys)


def _require_version(node: str, chosen: int, version: int) -> None:
    if chosen < 0:  # or it lags behind its links, or is in doubt about a horizon
        raise NotServed(f"{node} does not serve this bucket")
    if chosen < version:
        raise Unavailable(f"{node} has not applied version {version} yet")


def _links_in(page: Checked) -> list[StoredLink]:
    rows = zip(page.keys, page.kinds, page.values, unpack_i64(page.written), strict=True)
    return [
        StoredLink(decode_link(value), written_us)
        for key, kind, value, written_us in rows
        if kind == PUT and not is_record(key)
    ]


def is_record(key: bytes) -> bool:
    """Return whether an item of a system timeline is a fence or a horizon, not a link."""
    return key.startswith(_RECORDS_PREFIX)
