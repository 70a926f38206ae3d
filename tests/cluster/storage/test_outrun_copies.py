"""A round of copying follows a timeline's writers only for as long as it gains on them."""

from types import SimpleNamespace

import pytest
from groups.scripted_group import ALICE
from timetier.cluster.messages import NO_BALLOT, NO_LIFE, CopiedEntries, Entries, Fetch, Value
from timetier.cluster.scripting.effects import Sleep
from timetier.cluster.storage.bucket_copies import BucketCopy

LISTED, SENT = 100, 4


def take(answer, _now, _node):
    (entries,) = answer.messages
    following = entries.first + len(entries.values)
    return [Fetch(ALICE, following)] if following <= entries.chosen else []


@pytest.mark.parametrize("written", [1, SENT, 2 * SENT])
def test_a_round_ends_however_fast_a_timeline_is_written(written):
    replica = SimpleNamespace(handover=SimpleNamespace(take=take))
    copy = BucketCopy(lambda work: work(replica), lambda: 0.0, {}, {})
    script = copy._fetch("old", [Fetch(ALICE, 1)], {ALICE: LISTED})
    chosen, reached = LISTED, 0
    while next(script, None):
        assert chosen < 100 * LISTED, "it never ends"
        chosen += written
        values = [Value(NO_LIFE, 0, [], b"", [], [])] * min(SENT, chosen - reached)
        pause = script.send([CopiedEntries([Entries(ALICE, reached + 1, values, NO_BALLOT, chosen)])])
        assert isinstance(pause, Sleep)
        reached += len(values)
    assert reached >= LISTED and (reached == chosen) == (written < SENT)
