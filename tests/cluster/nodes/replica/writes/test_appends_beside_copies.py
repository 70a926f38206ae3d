"""An item copied from another timeline may have the very id that an append gets. It is never taken for that."""

from __future__ import annotations

import pytest
from groups.append_requests import MICROSECONDS, appending
from groups.scripted_group import ALICE, FIRST, SECOND, ScriptedGroup, rid
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import APPEND, DELETE, ERASE, OK, PUT, WIPE, Write, Written
from timetier.cluster.model.timelines.appends import append_id
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.model.timelines.id_kinds import KEYED
from timetier.cluster.nodes.replica.state.log_archive import LogArchive
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.writes.appends import unique_id

Mutation = tuple[int, bytes]

OWN = append_id(1, 0, 1)  # of the second operation of the first entry
AT_7 = APPEND, timestamp_floor(7)

BATCHES: dict[str, list[Mutation]] = {
    "an older copy": [(PUT, item_key(5, OWN)), (APPEND, MICROSECONDS)],
    "a newer copy": [(PUT, item_key(9, OWN)), AT_7],
    "a copy at the same instant": [(PUT, item_key(7, OWN)), AT_7],
    "a copy with a unique id": [(PUT, item_key(9, unique_id(OWN, 1))), AT_7],
    "a copy with a prefix": [(PUT, item_key(9, b"~~" + OWN)), AT_7],
    "a deleted copy": [(DELETE, item_key(9, OWN)), AT_7],
    "a span up to a copy": [(ERASE, span_key(b"", item_key(5, OWN))), AT_7],
    "a later copy to the same place": [(WIPE, b""), AT_7, (PUT, item_key(7, OWN))],
    "a later deletion of the same place": [(WIPE, b""), AT_7, (DELETE, item_key(7, OWN))],
}


def request(request_id: bytes, mutations: list[Mutation], seen: int = 0) -> Write:
    kinds, keys = zip(*mutations, strict=True)
    values = [{APPEND: b"appended", PUT: b"copied"}.get(kind, b"") for kind in kinds]
    message = appending(request_id, *values, times=list(keys), seen=seen)
    message.kinds = bytes(kinds)
    return message


def appended(group: ScriptedGroup, message: Write, replica: int = FIRST) -> list[bytes]:
    written = group.call(replica, message)
    assert isinstance(written, Written) and list(written.outcomes) == [OK]
    return written.appended[0] if written.appended else []


def trim_the_log(group: ScriptedGroup, version: int) -> None:
    for entry in range(version + 1, version + 11):
        appended(group, appending(rid(100 + entry), bytes(1_000), seen=entry - 1))
    group.run(1)
    assert group.replica(FIRST).core.timelines.of(ALICE).floor > version


@pytest.mark.parametrize("source", ["log", "receipt", "rows"])
@pytest.mark.parametrize("batch", BATCHES)
def test_a_retried_batch_gets_the_place_of_its_own_append(batch: str, source: str) -> None:
    group = ScriptedGroup(7, settings=ReplicaSettings(log_keep_bytes=2_000))
    message = request(KEYED + rid(1)[len(KEYED) :] if source == "receipt" else rid(1), BATCHES[batch])
    (key,) = appended(group, message)
    assert group.shown(FIRST)[key] == b"appended"
    if source != "log":
        trim_the_log(group, 1)
    assert appended(group, message) == appended(group, message, SECOND) == [key]


def test_a_copy_does_not_stand_in_for_an_append_whose_row_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    group = ScriptedGroup(7, settings=ReplicaSettings(log_keep_bytes=2_000))
    monkeypatch.setattr(LogArchive, "add", lambda *_: None)  # as if it had dropped these entries
    message = request(rid(1), BATCHES["an older copy"])
    (key,) = appended(group, message)
    appended(group, request(rid(2), [(DELETE, key)], seen=1))
    trim_the_log(group, 2)
    assert appended(group, message) == [b""]
