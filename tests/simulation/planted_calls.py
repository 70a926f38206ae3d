"""Planted bugs of appends, feeds, spans and followers that the simulation must find (see `planted.py`)."""

from __future__ import annotations

from .planting import Bug, Edit


def _bug(name: str, rule: str, *changes: tuple[str, str, str], plans: str) -> Bug:
    return Bug(name, rule, tuple(Edit(*change) for change in changes), plans)


CALL_BUGS = [
    _bug(
        "retried append gets another key",
        "a retried append is answered with the key that it was given first",
        (
            "paxos.appends:Appends.tell",
            "if waiter.placed != (entry, timeline.ballot) or timeline.chosen != entry:",
            "if not keys:",
        ),
        plans="appends",
    ),
    _bug(
        "append behind what was not chosen",
        "the newest place in memory counts only while the entry that made it is the last one",
        (
            "paxos.appends:Appends._newest",
            "known[0] == timeline.chosen and known[1] == timeline.ballot",
            "True",
        ),
        plans="appends",
    ),
    _bug(
        "shortening by an outdated count",
        "a count is used only if no entry has touched its items since they were read",
        ("paxos.item_counts:Part.is_touched_by", "if WIPE in record.kinds:\n        return True", "return False"),
        plans="keep last",
    ),
    _bug(
        "shortening forgets what it appends",
        "appended items are among the newest by their keys, not by their age",
        ("paxos.item_counts:ItemCount.beyond", "sorted(old + added, reverse=True)", "added[::-1] + old"),
        plans="keep last",
    ),
    _bug(
        "feed of an unproven page",
        "a page in memory is part of a feed only if a majority has told that it is current",
        ("cache.service:CacheService._begin_feed", "self._prove(glance, reply, proven)", "proven()"),
        plans="feeds",
    ),
    _bug(
        "feed leaves out older items",
        "a timeline of which only a part was read is read deeper, until it has no further items in the feed",
        ("cache.feeds:FeedRead.next_reads", "if index not in self._hot][:_TOGETHER]", "if False]"),
        ("cache.feeds:FeedRead.next_reads", "if index not in self._ended]", "if False]"),
        ("cache.feeds:FeedRead.next_reads", "if short:", "if False:"),
        plans="feeds",
    ),
    _bug(
        "follower told of an accepted entry",
        "followers are told only of entries that were chosen",
        (
            "paxos.queries.changes:_Step.read",
            "range(version + 1, timeline.chosen + 1)",
            "range(version + 1, timeline.chosen + 2)",
        ),
        plans="followers",
    ),
    _bug(
        "follower skips what the log lacks",
        "who follows a timeline beyond the log's begin is told all items anew",
        ("paxos.queries.changes:_Step.read", "if version < timeline.floor:", "if False:"),
        (
            "paxos.queries.changes:_Step.read",
            "range(version + 1, timeline.chosen + 1)",
            "range(max(version, timeline.floor) + 1, timeline.chosen + 1)",
        ),
        ("client.following:Line.take", "entry.version > self.position + 1", "False"),
        ("client.following:Line.take", "entry.version == self.position + 1", "entry.version > self.position"),
        ("client.following:Line.take", "self.position += 1", "self.position = entry.version"),
        plans="followers",
    ),
    _bug(
        "restart ends with its last page",
        "a timeline that is read anew is complete when the log has reached the version of the last page",
        ("client.watch:AsyncWatch._end_reread", "reread.until <= reread.held.version", "reread.until"),
        plans="followers",
    ),
]
