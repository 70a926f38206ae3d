"""Planted bugs in reads: quorums, caches, the border of the tiers, and cold datasets."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from timetier.cluster.nodes.cache.read_batchers import ReadBatcher
from timetier.cluster.nodes.cache.read_scheduler import ReadScheduler

from .planting import Bug, Edit, Wrap


def _share_late(put: Callable[..., Any]) -> Callable[..., Any]:
    """Give a read the result of an equal one that is in flight, although that one's batch was already sent."""

    def share(batcher: Any, reads: Iterable[Any]) -> None:
        rest = []
        for read in reads:
            twin = _in_flight.get((id(batcher), read.timeline, read.key, read.limit))
            if twin is not None and twin.answer is None:
                _sharers.setdefault(id(twin), []).append(read)
            else:
                _in_flight[id(batcher), read.timeline, read.key, read.limit] = read
                rest.append(read)
        put(batcher, rest)

    return share


def _answer_sharers(done: Callable[..., Any]) -> Callable[..., Any]:
    def answer(service: Any, read: Any) -> None:
        done(service, read)
        for sharer in _sharers.pop(id(read), []):
            sharer.answer = read.answer
            done(service, sharer)

    return answer


_in_flight: dict[tuple[int, bytes, bytes, int], Any] = {}
_sharers: dict[int, list[Any]] = {}


BUGS = [
    # ---- groups that are down
    Bug(
        "calls wait for a group that is down",
        "after one time-out, calls for a group without a majority fail at once",
        [Edit("Outages.timed_out", "self.down.add(group)", "pass")],
        plans="group down",
    ),
    Bug(
        "a group stays down",
        "an answered probe ends an outage",
        [Edit("Outages.answered", "self.down.discard(group)", "pass")],
        plans="group down",
    ),
    Bug(
        "a partial feed names nobody",
        "nothing is left out of a feed without being named",
        [Edit("_read_all_parts", "failed.add(index)", "pass")],
        plans="group down",
    ),
    # ---- reads and caches
    Bug(
        "read from one replica",
        "a version is proven by a majority",
        [Edit("Votes.verdict", "majority = majority_of(self._replicas)", "majority = 1")],
        schedule="test_a_proven_version_is_never_below_what_was_chosen_and_never_above_what_can_be",
    ),
    Bug(
        "open entry not looked at",
        "an entry that may have been chosen is settled before a read answers without it",
        [Edit("Votes.verdict", "if ballot is None or applied < chosen:", "if True:")],
    ),
    Bug(
        "older page served",
        "a page is served when it is of the proven version",
        [
            Edit(
                "StrongReader._round",
                "verdict.state != PROVEN or slot.data_version < verdict.version",
                "verdict.state != PROVEN or slot.data is None",
            )
        ],
    ),
    Bug(
        "late read shares the batch",
        "a read is answered by what was asked after it came",
        [Wrap(ReadBatcher.put, _share_late), Wrap(ReadScheduler._done, _answer_sharers)],
        plans="crowds",
    ),
    Bug(
        "delta skips an entry",
        "a delta holds all entries since the version that the reader has",
        [Edit("Reads._delta", "first = have + 1", "first = have + 2")],
    ),
    Bug(
        "delta without deletes",
        "a delta holds tombstones",
        [
            Edit(
                "CachedPage._changed",
                'changes |= dict.fromkeys(last, b"")',
                'changes |= {key: b"" for key, at in last.items() if delta.kinds[at] == PUT}',
            )
        ],
    ),
    Bug(
        "accepted rows shown",
        "a row above the chosen version is invisible",
        [
            Edit("is_newest", "version <= as_of and", ""),
            Edit("Reads._answer_one", "max(versions) <= timeline.chosen", "True"),  # so that the check has to find it
        ],
        plans="rivals",
    ),
    Bug(
        "lookups skip the newest version",
        "the read of one item sees every chosen entry",
        [Edit("Reads._newest_row", "range(timeline.chosen, 0, -1)", "range(timeline.chosen - 1, 0, -1)")],
    ),
    Bug(
        "a lookup shows an open entry",
        "a row above the chosen version is invisible",
        [Edit("Reads._newest_row", "range(timeline.chosen, 0, -1)", "range(timeline.chosen + 1, 0, -1)")],
        plans="rivals",
    ),
    Bug(
        "tombstones taken for plain rows",
        "a deleted item is invisible",
        [Edit("plain_rows", " or kind == DELETE", "")],
    ),
    Bug(
        "wiped rows shown again",
        "delete_timeline hides all that came before it",
        [Edit("Timeline.delete_older", "self.wiped, self.deleted_spans = before, ()", "pass")],
    ),
    Bug(
        "page skips items at the border of the tiers",
        "a page is complete down to the oldest row of the blocks that were read",
        [
            Edit(
                "MergedRange.page",
                "low = max([self._floor, *[source.edge for source in self._sources]])",
                "low = self._floor",
            )
        ],
        plans="sinks",
    ),
    Bug(
        "page ends at the border of the tiers",
        "a page has a token as long as there are older items",
        [
            Edit("CachedPage.newest", "cut > 0 or bool(self.low)", "cut > 0"),
            Edit("PageLookup.answer", "and not any(self._before):", "and False:"),
        ],
        plans="sinks",
    ),
    Bug(
        "block wins over a late write",
        "a late write into a sunk window wins over the block",
        [Edit("merge", "if known is None or version > known[0]:", "if known is None or rows is not hot:")],
        plans="sinks",
    ),
    Bug(
        "prefetched block taken for the linked one",
        "a block that was prefetched counts only if the proven response names it",
        [
            Edit(
                "SharedBlockReads._take_kept",
                "self._kept.pop(place, None)",
                "self._kept.pop(next((kept for kept in self._kept if kept[4] == place[4]), place), None)",
            )
        ],
        plans="late links",
        schedule="test_a_prefetched_block_is_not_taken_for_another_one_of_the_same_owner",
    ),
    # ---- first reads
    Bug(
        "older link forgotten",
        "joined rows end where the first block begins that was not read",
        [Edit("joined", "answer.refs[len(parts) :]", "[]")],
        plans="first reads",
    ),
    Bug(
        "older rows of a block forgotten",
        "joined rows end where a block was cut at the limit",
        [Edit("joined", "if len(its_keys) >= limit:", "if False:")],
        plans="first reads",
    ),
    Bug(
        "rows joined without one part",
        "a block that a cold node has not returned is read by itself",
        [Edit("_join", "if len(found) == len(parts):", "if found := [part or ([], [], [], []) for part in parts]:")],
        plans="first reads",
    ),
    Bug(
        "rows joined in spite of deleted spans",
        "a timeline with deleted spans takes a merge",
        [Edit("blocks_to_join", "answer.deleted_spans or", "")],
        plans="first reads",
    ),
    Bug(
        "wrong stripe",
        "an owner's rows may go on in the stripe that begins with it",
        [Edit("Stripes.of_owner", "bisect_right(index.first_owners", "bisect_left(index.first_owners")],
        plans="first reads",
    ),
    Bug(
        "older stripes forgotten",
        "stripes are read until the limit is met",
        [Edit("OpenBlock.newest_rows", "if len(found[0]) >= limit:", "if True:")],
        plans="first reads",
    ),
    # ---- cold datasets
    Bug(
        "dataset by the facts of one replica",
        "what hides rows of blocks is what any of a majority knows",
        [Edit("_joined", "for other in facts[1:]:", "for other in []:")],
        plans="datasets",
    ),
    Bug(
        "expired rows in datasets",
        "a row that has expired does not show, also where its block has others",
        [Edit("visible_rows", "if block.horizon > block.oldest:", "if False:")],
        plans="datasets",
    ),
    # ---- scans of a table, and its owners
    Bug(
        "doubt lowers a listed version",
        "a timeline that a replica is unsure of is listed with a version that has all acknowledged writes, too",
        [Edit("_judge", "default=None)", "default=reported[0] if floor.is_doubted else None)")],
        plans="scans",
    ),
    Bug(
        "owners by the counting replica alone",
        "the figures of a replica count only if the others list no later version",
        [Edit("_agreed", "for other in answers[1:]:", "for other in []:")],
        plans="scans",
    ),
    Bug(
        "replaced rows read in bulk",
        "rows are taken as they are stored only if no item has two",
        [Edit("ShortTimelines._not_as_stored", "is_other[at] = True", "pass")],
        plans="scans",
    ),
    # ---- the disk cache, changes in revalidations, and deferred reads
    Bug(
        "page from the disk not proven",
        "a record may be stale",
        [Edit("CacheService._revalidate", "== len(lookup.rest)", "== len(lookup.rest) or request.loaded")],
        plans="disk caches",
    ),
    Bug(
        "torn record taken",
        "a record has a checksum",
        [
            Edit(
                "decode_page",
                "xxh3_64_digest(body, seed) != record[:_CHECKSUM_BYTES]",
                'xxh3_64_digest(body, seed) != record[:_CHECKSUM_BYTES] and b"torn" not in bytes(body)',
            )
        ],
        plans="disk caches",
    ),
    Bug(
        "record of another timeline taken",
        "a record has its key",
        [Edit("DiskCache._take", "its_timeline == timeline", "True")],
        schedule="test_a_record_is_taken_only_for_its_own_timeline",
        plans="disk caches",
    ),
    Bug(
        "hashes of a horizon without its cut",
        "a page gets later hashes only with their horizon",
        [Edit("KnownHorizons.applied", "page.expire(known.horizon)", "page")],
        schedule="test_a_page_gets_the_hashes_of_a_horizon_only_with_its_cut",
        plans="disk caches",
    ),
    Bug(
        "proof ignores an open entry",
        "a replica confirms a version only if it has accepted nothing after it",
        [Edit("Reads._confirms_recent", "timeline.chosen + (ballot is not None)", "timeline.chosen")],
        schedule="test_a_proof_with_changes_tells_of_an_open_entry",
        plans="duels",
    ),
    Bug(
        "deferred read taken for empty",
        "a deferred read is sent again",
        [Edit("with_deferred", "if DEFERRED in outcomes", "if False")],
        plans="disk caches",
    ),
]
