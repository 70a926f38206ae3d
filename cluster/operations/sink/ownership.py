"""Which cluster may write and remove under a prefix in an object store. *Pure* (scripts, see `effects.py`).

A copy of a data folder has the cluster's id and links, so its sink would remove the original's newer objects. A cluster
owns a prefix only if both of these hold:

- **Its folders are the recorded ones.** A Paxos record has the stamps of the folders of storage group 0, which a copy
  of their files does not keep. A majority must match. While it does, the others are recorded anew, so that machines can
  be replaced one after the other.
- **The two markers under the prefix have its tokens.** Each run records a new token, and then writes it there. That
  shuts out what keeps the stamps: clones of whole disks, and old copies put back in place. Until the original's next
  run nothing tells them from it, and whoever runs first stays the owner.

No PUT is conditional. A claim writes the first marker, reads the second, writes the second, and reads the first: the
splitter of Lamport ("A fast mutual exclusion algorithm", 1987). Of claims that overlap at most one succeeds, and one
PUT that arrives late can leave the prefix without an owner, but never gives it to a loser. It takes a second late
request to pass it from one clone to another; even then the two never own it together. Nodes compare the markers with
the tokens in each message that writes or removes (`object_stores/markers.py`).
"""

from __future__ import annotations

import msgspec

from ...access.requests.read_requests import ReadQueries
from ...access.requests.reads_and_writes import WriteRequest, read_items, write
from ...base.support.backoff import pause_before_s
from ...base.support.majority import is_majority
from ...errors import ProtocolError, Rejected, TimeTierError, Unavailable
from ...former_paths import pickled_by_former_path
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.replicas import Query, Timeouts, ask_any
from ...infra.scripting.view import View
from ...model.keys import item_key
from ...model.messages import PUT, AskFolderStamp, AskMarkers, FolderStamp, Marker, Markers, Pong, PutMarker
from ...model.placement.cold_placement import name_of
from ...model.timelines.internal import Internal
from .settings import SinkSettings

MAX_TOKENS = 16  # earlier ones count, too, since their PUTs may arrive late
MAX_PREFIXES = 8
_KEY = item_key(0, b"claims")
_FOLDERS = "folders"  # in the place of a URL: the claim of `folders_token`


@pickled_by_former_path
class NotOwner(Rejected):
    """This cluster surely does not own the prefix. The message has `url`, `why`, and what to do."""

    url: str = ""
    why: str = ""


class _Claim(msgspec.Struct, frozen=True):
    """The record of one prefix. `tokens`: newest first. `stamps`: by replica, "" if unknown."""

    tokens: list[str] = []
    stamps: list[str] = []


# ---------------------------------------------------------------- claims


def claim_prefix(view: View, settings: SinkSettings, group: int, *, adopt: bool = False) -> Script[list[str]]:
    """Advance the token of a cold group's prefix, or claim an empty one. Return the tokens for writes and removals.

    `adopt`: take it from whoever owns it. Raises NotOwner; Unavailable if that can't be decided now.
    """
    url = name_of(view.routing.topology.prefix_of(group))
    failure = "it was not tried"
    for attempt in range(settings.attempts):
        if attempt:
            yield Sleep(pause_before_s(attempt + 1, settings.back_off_s) * view.random.random())
        node, markers = yield from _read_markers(view, settings, group)
        claims, version = yield from _read_claims(view, settings)  # afterwards: it has each own token that was seen
        stamps = yield from _read_stamps(view, settings)
        last = claims.pop(url, _Claim())
        if not (adopt or markers.is_vacant):
            _require_own(view, url, markers, last, stamps)
        elif adopt or not is_majority(_matches(last.stamps, stamps), len(stamps)):
            last = _Claim()  # its tokens may be the original's
        seen = [marker.token for marker in markers.found if marker.token in last.tokens]
        tokens = list(dict.fromkeys([view.random.randbytes(16).hex(), *seen, *last.tokens]))[:MAX_TOKENS]
        claim = _Claim(tokens, _updated(last.stamps, stamps))
        failure = yield from _write_claims(view, settings, {url: claim, **claims}, version)
        failure = failure or (yield from _write_markers(view, settings, node, claim, adopt))
        if not failure:
            return tokens
    raise Unavailable(f"{url} can't be claimed: {failure}")


def check_prefix(view: View, settings: SinkSettings, group: int) -> Script[None]:
    """Like `claim_prefix`, but leave the token as it is, so that a run in progress goes on."""
    _, markers = yield from _read_markers(view, settings, group)
    if markers.is_vacant:
        yield from claim_prefix(view, settings, group)
        return
    url = name_of(view.routing.topology.prefix_of(group))
    claims, _ = yield from _read_claims(view, settings)
    _require_own(view, url, markers, claims.get(url, _Claim()), (yield from _read_stamps(view, settings)))


def tokens_while_closed(view: View, settings: SinkSettings, group: int) -> Script[list[str]]:
    """Return the tokens of the last claim, if these folders made it. Raises as `claim_prefix`.

    For a restore, during which the record can't be read. It has claimed the prefix before, and removes nothing.
    """
    _, markers = yield from _read_markers(view, settings, group)
    stamps = yield from _read_stamps(view, settings)
    topology = view.routing.topology
    tokens = [marker.token for marker in markers.found if marker.cluster_id == topology.cluster_id]
    for marker in markers.found or [Marker("")]:
        _require_own(view, name_of(topology.prefix_of(group)), markers, _Claim(tokens, marker.stamps), stamps)
    return tokens


def folders_token(view: View, settings: SinkSettings) -> Script[str]:
    """Return a name that this cluster keeps, and a copy of its folders does not. Raises Unavailable."""
    failure = "it was not tried"
    for attempt in range(settings.attempts):
        if attempt:
            yield Sleep(pause_before_s(attempt + 1, settings.back_off_s) * view.random.random())
        claims, version = yield from _read_claims(view, settings)
        stamps = yield from _read_stamps(view, settings)
        last = claims.pop(_FOLDERS, _Claim())
        matches = _matches(last.stamps, stamps)
        if is_majority(matches, len(stamps)):
            claim = _Claim(last.tokens, _updated(last.stamps, stamps))
        elif last.tokens and is_majority(matches + stamps.count(""), len(stamps)):
            raise Unavailable("whether this cluster is a copy is unknown while a node of storage group 0 is down")
        else:
            claim = _Claim([view.random.randbytes(16).hex()], stamps)
        failure = (
            "" if claim == last else (yield from _write_claims(view, settings, {_FOLDERS: claim, **claims}, version))
        )
        if not failure:
            return claim.tokens[0]
    raise Unavailable(f"whether this cluster is a copy is unknown: {failure}")


def has_folders_token(view: View, settings: SinkSettings) -> Script[bool]:
    """Return whether `folders_token` would return a recorded name, and not a new one. Raises Unavailable."""
    claims, _ = yield from _read_claims(view, settings)
    stamps = yield from _read_stamps(view, settings)
    return is_majority(_matches(claims.get(_FOLDERS, _Claim()).stamps, stamps), len(stamps))


def follow_folders(view: View, settings: SinkSettings) -> Script[bool]:
    """Record the stamps of replaced folders. Return whether all nodes told theirs. Raises Unavailable."""
    claims, version = yield from _read_claims(view, settings)
    stamps = yield from _read_stamps(view, settings)
    followed = {
        url: _Claim(claim.tokens, _updated(claim.stamps, stamps))
        for url, claim in claims.items()
        if is_majority(_matches(claim.stamps, stamps), len(stamps))
    }
    wanted = claims | followed
    if wanted != claims and (failure := (yield from _write_claims(view, settings, wanted, version))):
        raise Unavailable(failure)
    return all(stamps)


def _require_own(view: View, url: str, markers: Markers, claim: _Claim, stamps: list[str]) -> None:
    """Raise NotOwner, or Unavailable if it depends on a node that is silent."""
    other = next((marker for marker in markers.found if marker.token not in claim.tokens), None)
    matches = _matches(claim.stamps, stamps)
    if not markers.found:
        why = "it has objects, but no marker of their owner"
    elif other is not None and not other.token:
        why = "the marker of its owner is damaged"
    elif other is not None and other.cluster_id != view.routing.topology.cluster_id:
        why = f"it belongs to cluster {other.cluster_id[:32]!r} of namespace {other.namespace[:64]!r}"
    elif not is_majority(matches + stamps.count(""), len(stamps)):
        why = "its data folders are not those of the owner: they were copied or moved"
    elif other is not None:
        why = "another copy of this cluster has claimed it, or its data folders were put back"
    elif not is_majority(matches, len(stamps)):
        raise Unavailable(f"the owner of {url} is unknown while a node of storage group 0 is down")
    else:
        return
    raise NotOwner(
        f"this cluster does not own {url}, so it only reads there ({why}): give it an empty prefix by `timetier scale "
        "--cold-url`, or, if no other cluster needs these objects, run `timetier adopt`",
        url=url,
        why=why,
    )


# ---------------------------------------------------------------- markers


def _read_markers(view: View, settings: SinkSettings, group: int) -> Script[tuple[str, Markers]]:
    """Return the markers, and the node that has read them. Raises Unavailable."""
    topology, query = view.routing.topology, Query(AskMarkers(), Markers, Timeouts(settings.call_timeout_s))

    def read(view: View, node: str) -> Script[tuple[str, Markers]]:
        return node, (yield from query(view, node))

    try:
        return (yield from ask_any(view, topology.cold_nodes(group), read))
    except Unavailable as error:
        raise Unavailable(f"the owner of {name_of(topology.prefix_of(group))} is unknown: {error.message}") from None


def _write_markers(view: View, settings: SinkSettings, node: str, claim: _Claim, adopt: bool) -> Script[str]:
    """Pass the splitter with the newest token. Return why that failed, else "". No PUT is sent twice."""
    topology = view.routing.topology
    marker = Marker(claim.tokens[0], topology.cluster_id, topology.namespace, claim.stamps)
    for number in (1, 2):
        try:
            yield from Query(PutMarker(number, marker), Pong, settings.timeouts).ask(node)
            answer = yield from Query(AskMarkers(), Markers, settings.timeouts).ask(node)
        except Unavailable as error:
            view.suspect(node)
            return error.message
        if number == 1:
            passes = adopt or all(found.token in claim.tokens for found in answer.found)
        else:
            passes = answer.found == [marker, marker]
        if not passes:
            return "another run or cluster is claiming it"
    return ""


# ---------------------------------------------------------------- stamps


def _read_stamps(view: View, settings: SinkSettings) -> Script[list[str]]:
    """Return the stamps by replica, "" for a node that is silent. Raises Unavailable without a majority."""
    nodes = view.routing.storage_nodes(0)
    query = Query(AskFolderStamp(), FolderStamp, settings.timeouts, lambda answer: bool(answer.text))
    answers, reasons = yield from query.ask_all(nodes)
    if not is_majority(len(answers), len(nodes)):
        raise Unavailable(f"storage group 0 does not identify its folders: {next(iter(reasons.values()))}")
    return [answers[node].text if node in answers else "" for node in nodes]


def _matches(recorded: list[str], stamps: list[str]) -> int:
    return sum(old == new != "" for old, new in zip(recorded, stamps, strict=False))


def _updated(recorded: list[str], stamps: list[str]) -> list[str]:
    return [new or old for old, new in zip(recorded or stamps, stamps, strict=True)]


# ---------------------------------------------------------------- the record


def _timeline(view: View) -> bytes:
    return Internal.PREFIXES.timeline(view.routing.topology.buckets)


def _read_claims(view: View, settings: SinkSettings) -> Script[tuple[dict[str, _Claim], int]]:
    """Return the claims by URL, latest first, and the record's version. Raises Unavailable, ProtocolError."""
    results = yield from read_items(view, ReadQueries([_timeline(view)], [_KEY]), settings.write_timeout_s)
    if results.errors:
        raise Unavailable(f"the record of owned prefixes can't be read: {results.errors[0].message}")
    (item,) = results.items
    try:
        return msgspec.json.decode(b"{}" if item is None else item.value, type=dict[str, _Claim]), results.versions[0]
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"malformed record of owned prefixes: {error}") from None


def _write_claims(view: View, settings: SinkSettings, claims: dict[str, _Claim], version: int) -> Script[str]:
    """Replace this version of the record. Return why that failed or may have, else ""."""
    value = msgspec.json.encode(dict(list(claims.items())[:MAX_PREFIXES]))
    request = WriteRequest(_timeline(view), bytes((PUT,)), [_KEY], [value], if_version=version)
    (outcome,) = yield from write(view, [request], settings.write_timeout_s)
    return f"its record can't be written: {outcome.message}" if isinstance(outcome, TimeTierError) else ""
