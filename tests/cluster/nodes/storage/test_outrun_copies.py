"""A round of copying follows a timeline's writers only for as long as it gains on them."""

from types import SimpleNamespace

import pytest
from groups.scripted_group import ALICE
from timetier.cluster.infra.scripting.effects import Sleep
from timetier.cluster.model.messages import (
    NO_BALLOT,
    NO_BOOT_ID,
    CopiedEntries,
    CopiedReceipts,
    Entries,
    Fetch,
    State,
    Value,
)
from timetier.cluster.nodes.storage.bucket_copies import BucketCopy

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
        values = [Value(NO_BOOT_ID, 0, [], b"", [], [])] * min(SENT, chosen - reached)
        pause = script.send([CopiedEntries([Entries(ALICE, reached + 1, values, NO_BALLOT, chosen)])])
        assert isinstance(pause, Sleep)
        reached += len(values)
    assert reached >= LISTED and (reached == chosen) == (written < SENT)


def test_a_throttled_copy_gains_on_the_kept_changes_of_a_timeline_that_is_written_faster():
    chosen, reached, throttled = LISTED, 0, 0

    def pause(nbytes):
        nonlocal chosen, throttled
        chosen, throttled = chosen + (2 * SENT if nbytes else 1), throttled + bool(nbytes)
        yield Sleep(0)

    def take_piece(answer, _now, _node):
        return [Fetch(ALICE, 1)] if answer.messages[0].receipts.more else []

    replica = SimpleNamespace(handover=SimpleNamespace(take=take_piece))
    copy = BucketCopy(lambda work: work(replica), lambda: 0.0, {}, {}, pause)
    script = copy._fetch("old", [Fetch(ALICE, 1)], {ALICE: LISTED})
    while next(script, None):
        assert chosen < 100 * LISTED, "it never ends"
        piece = State(ALICE, chosen, NO_BALLOT, NO_BOOT_ID, 0, 0, [], b"", b"", [], [])
        piece.receipts = CopiedReceipts(reached, more=reached + SENT < chosen)
        script.send([CopiedEntries([piece])])
        reached += SENT
    assert throttled > LISTED // SENT, "what was there before is throttled, and so is the state"
