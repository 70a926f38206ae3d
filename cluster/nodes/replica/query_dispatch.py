"""Routes each query to its handler. A *query* is a request to a storage node that writes no log entry.

To add one:

1. Define the request and its response as subclasses of `Message`, in the file of `cluster/model/messages/` that fits.
   The codec finds them by itself.
2. Write the handler in `queries/`. It returns the response, and the engine batch that must be durable before that is
   sent: the greatest `Timeline.last_write_batch` of the timelines that it reports, 0 for none. A handler that reads
   many rows is a generator that yields after each slice (`queries/slices.py`); `queries/owners.py` is a complete
   example.
3. Add a row to `QUERIES`, at the end of this file. The storage node serves everything in that table, on all transports.

A handler names the timeline that it reads (`Isolation.set_subject`), and an unexpected error then puts that timeline
into quarantine. An answer that needs it fails with `Unavailable`, and the caller asks another replica. Any other error
goes to the caller alone: a query proposes no entry, and a bad one must not take a whole bucket out of service.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Sequence, Set
from typing import Any, NamedTuple, NoReturn, TypeVar

import msgspec

from ...errors import InvalidRequest, TimeTierError, Unavailable
from ...model.keys import bucket_prefix, main_table
from ...model.messages import (
    IN_QUARANTINE,
    Arrived,
    AskAccepted,
    AskAges,
    AskArrived,
    AskChanged,
    AskChosen,
    AskChunks,
    AskCutRanks,
    AskDigests,
    AskEntries,
    AskExcerpts,
    AskHorizons,
    AskItems,
    AskJournals,
    AskLaterRows,
    AskMoving,
    AskOverlay,
    AskOwners,
    AskRemainingRows,
    AskRemains,
    AskRestored,
    AskRows,
    AskSame,
    AskTableChanges,
    AskTables,
    AskTimeline,
    AskUnrepaired,
    AskVersions,
    Check,
    Checked,
    CopyEntries,
    Dump,
    DumpCut,
    DumpSurvivor,
    Horizons,
    MarkRepaired,
    Message,
    Pong,
    RepairTimelines,
    Scan,
    Versions,
    pack_i64,
    unpack_i64,
)
from .paxos.member import JOINING
from .paxos.remains import read_remaining_rows
from .queries.bulk_reads import bucket_in
from .queries.chunk_search import search_rows
from .queries.excerpts import ExcerptsAnswer, check_request
from .queries.later_changes import later_entries, later_rows
from .queries.owners import OwnerLists
from .queries.slices import Slices, in_one_slice
from .queries.table_changes import changes_of_table
from .queries.table_items import TableItems
from .replica import Replica
from .state.core import Core
from .state.lost_timelines import table_of_all

Answer = tuple[Message, int]
"""A response, and the engine batch that must be durable before it is sent (0: none)."""

V = TypeVar("V", Checked, Versions)
_ATTEMPTS = 8  # for an answer about many timelines; each attempt excludes the one that has just failed

logger = logging.getLogger(__name__)


class Priority(enum.Enum):
    """When a node turns to a message that it answers in one step. Slices are always background work."""

    AT_ONCE = enum.auto()
    BACKGROUND = enum.auto()  # as its share of time allows, see `support/throttle.py`
    MOVE = enum.auto()  # background work, except while clients wait for a sealed batch of buckets to be copied


class QueryHandler(NamedTuple):
    """How a kind of message is answered.

    `answer`: called as `answer(replica, message, now)`, answers at once. `slices`: called as `slices(replica,
    message)`, answers a slice at a time. `in_restore`: whether it is also answered while the cluster is being restored
    from a backup. `is_vote`: False for slices on which nothing is decided; a replica without peers answers them too.
    `is_list`: an answer in slices would silently lack a timeline whose rows are lost. `is_of_cut`: it is of frozen
    rows, whichever buckets move meanwhile.
    """

    answer: Callable[[Replica, Any, float], Answer] | None = None
    slices: Callable[[Replica, Any], Slices[Answer]] | None = None
    in_restore: bool = False
    priority: Priority = Priority.AT_ONCE
    is_vote: bool = True
    is_list: bool = False
    is_of_cut: bool = False


def ask(replica: Replica, now: float, reply_id: int, message: Message) -> None:
    """Answer a query; the response is sent to `reply_id`, after what it depends on is durable. Raises Unavailable."""
    replica.enter(now)
    query = QUERIES[type(message)]
    if query.answer is not None:
        replica.core.isolation.subject = b""
        try:
            answer, after = query.answer(replica, message, now)
        except Exception as error:
            _fail(replica.core, error)
    else:
        answer, after = in_one_slice(slices(replica, message))
    replica.answer(reply_id, answer, after)


def slices(replica: Replica, message: Message) -> Slices[Answer]:
    """Answer a query about many rows, a slice at a time. Raises Unavailable."""
    query = QUERIES[type(message)]
    if query.is_vote:
        replica.require_voting()
    else:
        require_data(replica)
    if query.is_list:
        _require_all_rows(replica.core, message)
    assert query.slices is not None, f"a {type(message).__name__} is not answered in slices"
    answer = _isolated(replica.core, query.slices(replica, message))
    return answer if query.is_of_cut else _while_served(replica, answer)


def require_data(replica: Replica) -> None:
    """Check that a replica votes, or only waits for a peer to confirm its boot. Raises Unavailable."""
    if replica.state != JOINING:
        replica.require_voting()


def _require_all_rows(core: Core, message: Message) -> None:
    """Raise Unavailable if a lost timeline may belong to the table of a query, or to any if it names none."""
    table, lost = main_table(getattr(message, "table", b"")), _tables_with_losses(core)
    if lost and (not table or table in map(main_table, lost)):
        raise _has_lost(core)


def _tables_with_losses(core: Core) -> set[bytes]:
    """Return the tables of the lost timelines. Raises Unavailable if these may belong to any."""
    tables = set(map(table_of_all, core.quarantine.lost_keys))
    if b"" in tables:
        raise _has_lost(core)
    return tables


def _has_lost(core: Core) -> Unavailable:
    return Unavailable(f"replica {core.replica} has lost timelines in a damaged block: see `timetier status`")


def _isolate(core: Core, error: Exception) -> None:
    """Put the subject of a query into quarantine after an unexpected error; raise any other error."""
    is_foreseen = isinstance(error, TimeTierError) and not core.quarantine.covers(core.isolation.subject)
    if is_foreseen or not core.isolation.subject:
        raise error
    core.isolation.isolate(core.isolation.subject, error)


def _fail(core: Core, error: Exception) -> NoReturn:
    """Raise the error that the caller is to see."""
    _isolate(core, error)
    core.quarantine.require_free(core.isolation.subject)
    raise error


def _isolated(core: Core, answer: Slices[Answer]) -> Slices[Answer]:
    """Return an answer, or fail as `ask` does. Other queries have their own subjects between two slices."""
    subject = b""
    while True:
        core.isolation.subject = subject
        try:
            next(answer)
        except StopIteration as stop:
            found: Answer = stop.value
            return found
        except Exception as error:
            _fail(core, error)
        subject = core.isolation.subject
        yield


def _while_served(replica: Replica, answer: Slices[Answer]) -> Slices[Answer]:
    """Return an answer, unless buckets have left meanwhile: their rows may be gone, and the answer would lack them."""
    served = replica.owned_set
    found = yield from answer
    if replica.owned_set is not served and not served <= replica.owned_set:
        raise Unavailable("buckets have moved to another storage group during the answer", retry_after_s=0.02)
    return found


def _votes(replica: Replica, timelines: list[bytes], answer: Callable[[Set[int]], tuple[V, int]]) -> tuple[V, int]:
    """Return `answer(indices of the timelines without a vote)`. One in quarantine does not fail the others."""
    core = replica.core
    foreign: Set[int] = replica.foreign(timelines)
    for _ in range(_ATTEMPTS):
        out: list[int] = []
        if core.quarantine.has_timelines:
            out = [at for at, key in enumerate(timelines) if core.quarantine.covers(key)]
        try:
            found, after = answer({*foreign, *out} if out else foreign)
        except Exception as error:
            _isolate(core, error)
            continue
        finally:
            core.isolation.subject = b""
        if out:
            chosen = unpack_i64(found.chosen)
            for at in set(out) - foreign:
                chosen[at] = IN_QUARANTINE
            found.chosen = pack_i64(chosen)
        return found, after
    raise Unavailable(f"storage replica {core.replica} is putting many timelines into quarantine", retry_after_s=0.01)


def _check(replica: Replica, message: Check, now: float) -> Answer:
    answer = _votes(replica, message.timelines, lambda without: replica.reads.check(message, now, without))
    replica.settle_doubts(now)
    return answer


def _versions(replica: Replica, message: AskVersions, now: float) -> Answer:
    answer = _votes(replica, message.timelines, lambda without: replica.reads.versions(message, without))
    replica.settle_doubts(now)
    return answer


def _excerpts(replica: Replica, message: AskExcerpts, now: float) -> Answer:
    check_request(message)
    replica.core.timelines.recall_versions(message.others)
    query = AskVersions(message.timelines + message.others)
    versions, after = _votes(replica, query.timelines, lambda without: replica.reads.versions(query, without))
    answer = ExcerptsAnswer(replica.reads, message, versions)
    excerpts = answer.read(now)
    replica.settle_doubts(now)
    return excerpts, max(after, answer.after)


def _repair(replica: Replica, message: RepairTimelines, now: float) -> Answer:
    replica.require_owned(message.timelines)
    if message.source not in replica.core.peers:
        raise InvalidRequest(f"replica {message.source} is not a peer of replica {replica.core.replica}")
    logger.warning("repair: replaces %d timelines by those of replica %d", len(message.timelines), message.source)
    for key in message.timelines:
        replica.core.isolation.set_subject(key)
        replica.catch_up.repair(replica.core.timelines.of(key), message.source, now)
    return Pong(), 0


def _mark_repaired(replica: Replica, message: MarkRepaired, now: float) -> Answer:
    replica.relearning.accepted.mark_repaired(message.timelines)
    return Pong(), replica.core.engine.commit()


def _timeline(replica: Replica, message: AskTimeline) -> Slices[Answer]:
    replica.require_owned([message.timeline])
    replica.core.isolation.set_subject(message.timeline)
    return (yield from replica.inspector.slices(message))


def _scan(replica: Replica, message: Scan) -> Slices[Answer]:
    """Answer the sink without the buckets in quarantine: those behind them have to sink, too."""
    quarantine = replica.core.quarantine
    owned: Sequence[int] = replica.owned
    if quarantine.has_timelines:
        owned = [bucket for bucket in owned if not quarantine.covers_bucket(bucket_prefix(bucket))]
    return replica.scans.slices(message, owned)


def _tables(replica: Replica, message: AskTables, now: float) -> Answer:
    """List the tables of lost timelines too: their other timelines have to sink."""
    lost = {table for table in _tables_with_losses(replica.core) if not message.only or table in message.only}
    answer = replica.scans.tables(message, replica.owned)
    answer.incarnations = replica.core.incarnations()
    if lost:
        answer.names = sorted({*answer.names, *lost})
        answer.emptied = [table for table in answer.emptied if table not in lost]
    return answer, 0


def _horizons(replica: Replica, _: AskHorizons) -> Slices[Answer]:
    summaries = replica.core.summaries
    for bucket in sorted(summaries.stale):
        if bucket in replica.owned_set and not replica.core.quarantine.covers_bucket(bucket_prefix(bucket)):
            replica.links.summary(bucket, b"")
            yield
    return Horizons(summaries.highest(), summaries.held_tables(), summaries.horizon_hash), 0


def _items(replica: Replica, message: AskItems) -> Slices[Answer]:
    replica.require_owned(list(dict.fromkeys(map(bucket_in, message.timelines))))
    return (yield from TableItems(replica.core, replica.links, message).slices())


def _digests(replica: Replica, message: AskDigests) -> Slices[Answer]:
    replica.require_owned(message.timelines)
    return replica.digests.slices(message, replica.owned_set)


def _table_changes(replica: Replica, message: AskTableChanges) -> Slices[Answer]:
    if replica.handover.missing:  # their rows will arrive past the journal, so the scan has to wait for them
        message = msgspec.structs.replace(message, scan=b"")
    if message.scan:
        _require_all_rows(replica.core, message)
    return changes_of_table(replica.core, message, replica.handover.version)


def _later_rows(replica: Replica, message: AskLaterRows) -> Slices[Answer]:
    replica.require_owned([message.timeline])
    return later_rows(replica.core, message)


def _chunks(replica: Replica, message: AskChunks) -> Slices[Answer]:
    if replica.handover.missing:
        raise Unavailable(f"replica {replica.core.replica} is still copying buckets that have moved to it")
    return search_rows(replica.core, message, replica.handover.version)


def _dump_survivor(replica: Replica, message: DumpSurvivor) -> Slices[Answer]:
    return replica.dumps.slices(message.dump, range(replica.core.buckets), is_alone=True)


def _arrived(replica: Replica, _: AskArrived, now: float) -> Answer:
    handover = replica.handover
    placement = handover.placement
    missing = 0 if placement is None else len(placement.missing)
    copied = replica.core.counters.totals.get("moved_bytes", 0)
    answer = Arrived(handover.version, handover.timelines_behind(now), handover.is_ready, missing, copied_bytes=copied)
    return answer, handover.placement_batch


QUERIES: dict[type[Message], QueryHandler] = {
    # readers
    Check: QueryHandler(_check),
    AskVersions: QueryHandler(_versions),
    AskExcerpts: QueryHandler(_excerpts),
    AskSame: QueryHandler(lambda replica, message, _: replica.reads.same(message)),
    # peers
    AskChosen: QueryHandler(
        lambda r, message, _: (r.reads.chosen_list(message, r.owned_set), 0),
        in_restore=True,
        priority=Priority.BACKGROUND,
    ),
    AskChanged: QueryHandler(lambda r, message, _: (r.core.journal.answer(message), 0), in_restore=True),
    AskAccepted: QueryHandler(
        lambda replica, message, _: replica.accepted_list(message), in_restore=True, priority=Priority.BACKGROUND
    ),
    AskJournals: QueryHandler(lambda r, *_: (r.core.journal.positions(), 0), in_restore=True),
    AskDigests: QueryHandler(slices=_digests, in_restore=True),
    RepairTimelines: QueryHandler(_repair),
    # accepting a loss
    AskRemains: QueryHandler(lambda replica, message, _: replica.relearning.remains(message)),
    AskRemainingRows: QueryHandler(
        lambda replica, message, _: (read_remaining_rows(replica.core, message), 0), priority=Priority.BACKGROUND
    ),
    AskUnrepaired: QueryHandler(
        lambda replica, message, _: (replica.relearning.accepted.unrepaired(message.cursor), 0)
    ),
    MarkRepaired: QueryHandler(_mark_repaired),
    # the sink, and datasets
    AskTables: QueryHandler(_tables, priority=Priority.BACKGROUND),
    AskHorizons: QueryHandler(slices=_horizons, in_restore=True),
    Scan: QueryHandler(slices=_scan),
    AskOverlay: QueryHandler(slices=lambda replica, message: replica.overlays.slices(message), is_list=True),
    AskItems: QueryHandler(slices=_items),
    AskChunks: QueryHandler(slices=_chunks, is_list=True),
    # other groups, while buckets move
    AskMoving: QueryHandler(lambda replica, message, _: replica.handover.moving_list(message), priority=Priority.MOVE),
    AskRows: QueryHandler(lambda replica, message, _: replica.handover.rows(message), priority=Priority.MOVE),
    CopyEntries: QueryHandler(lambda replica, message, _: replica.handover.copy(message), priority=Priority.MOVE),
    AskArrived: QueryHandler(_arrived),
    # inspection
    AskTimeline: QueryHandler(slices=_timeline),
    AskAges: QueryHandler(
        slices=lambda replica, message: replica.ages.slices(message, replica.owned_set), is_list=True
    ),
    # lists of timelines
    AskOwners: QueryHandler(
        slices=lambda replica, message: OwnerLists(replica.core, replica.links).slices(message), is_list=True
    ),
    AskTableChanges: QueryHandler(slices=_table_changes),
    # consumers
    AskEntries: QueryHandler(slices=lambda replica, message: later_entries(replica.core, message)),
    AskLaterRows: QueryHandler(slices=_later_rows),
    # backups
    Dump: QueryHandler(slices=lambda replica, message: replica.dumps.slices(message, replica.owned_set), is_list=True),
    AskCutRanks: QueryHandler(slices=lambda r, one: r.cuts.require(one.cut).ranks(one), is_vote=False, is_of_cut=True),
    DumpCut: QueryHandler(slices=lambda r, one: r.cuts.require(one.cut).dump(one), is_vote=False, is_of_cut=True),
    DumpSurvivor: QueryHandler(slices=_dump_survivor, is_vote=False),
    AskRestored: QueryHandler(
        slices=lambda replica, message: replica.restores.slices(message, replica.owned_set),
        in_restore=True,
        is_list=True,
    ),
}
