"""Makes each call of a light client, and needs no other package. Arguments: PACKAGE URL TOKEN PART...

The token has all rights for the table "t", which is dropped.
"""

from __future__ import annotations

import asyncio
import importlib
import sys
import time
from dataclasses import dataclass
from itertools import islice
from typing import Any
from unittest import TestCase

NOW = time.time_ns() // 1_000
raises = TestCase().assertRaisesRegex


@dataclass
class Post:
    text: str


def released(client: Any, store: Any) -> None:
    """The calls of the first release with a light client."""
    table = store.table("t")
    with table.watch("ann", timeout_s=300) as changes:
        first = table.put("ann", NOW, b"\xff", id="x")
        appended = table.append("ann", b"two", if_version=first)
        assert [(one.version, one.value) for one in islice(changes, 2)] == [(first, b"\xff"), (first + 1, b"two")]
    with table.watch("ann", after="1@another", timeout_s=300) as changes:
        assert [one.kind for one in islice(changes, 3)] == ["restart", "put", "put"]
        assert changes.marks == {"ann": table.mark(appended.version)}
    with raises(client.VersionConflict, "version"):
        table.put("ann", NOW, b"", if_version=first)
    with raises(client.ItemExists, "ann"):
        table.put("ann", NOW, b"", id="x", if_absent=True)
    assert table.get("ann", NOW, id="x").value == table.pop("ann", NOW, id="x").value == b"\xff"
    assert table.get("ann", NOW, id="x") is None
    applied = table.apply("ann", client.Batch().clear().append(b"summary"))
    assert [(one.version, one.value) for one in table.timeline("ann").items] == [(applied.version, b"summary")]

    owners = [f"many-{number}" for number in range(100)]  # enough for the paths that work on columns
    keys, values = [(owner, NOW + at) for at, owner in enumerate(owners)], list(map(str.encode, owners))
    table.put_many([(*key, value) for key, value in zip(keys, values, strict=True)])
    assert [item.value for item in table.get_many(keys)] == values
    assert [page.items[0].value for page in table.timelines(owners)] == values
    assert table.feed(owners, before=table.feed(owners, limit=10).next).items[0].owner == "many-89"
    table.delete_many(keys[1:])
    assert [one.owner for one in table.owners(prefix="many-").owners] == owners[:1]

    assert table.write({"owner": "bob", "timestamp": NOW + at, "value": str(at)} for at in range(50)) == 50
    table.delete("bob", NOW)
    table.delete_range("bob", after=NOW + 5)
    table.delete_range("bob", keep_last=3)
    table.append_many([("bob", b"6"), ("bob", b"7")])
    assert b"".join(item.value for item in table.iterate("bob", limit_per_page=2, oldest_first=True)) == b"34567"
    table.delete_timeline("bob")
    assert table.count("bob") == 0

    store.table("t", values=Post).put("typed", NOW, Post("hi"))
    assert store.table("t", values="json").get("typed", NOW).value == {"text": "hi"}
    value = bytes(range(256)) * 5_000
    table.put("large", NOW, value)
    assert table.get("large", NOW).value == value
    assert table.changes().restart
    assert [one.name for one in store.tables()] == ["t"]
    with raises(client.Unauthorized, "token"):
        client.connect(URL, token="wrong")

    async def count() -> Any:
        async with await client.connect_async(URL, token=TOKEN) as other:
            return await other.table("t").count("ann")

    assert asyncio.run(count()) == 1


def newer(client: Any, store: Any) -> None:
    table, value = store.table("t"), bytes(2 << 20)
    places = {table.append("keyed", value, idempotency_key=str(NOW)) for _ in range(2)}
    assert (len(places), [item.value for item in table.timeline("keyed").items]) == (1, [value])
    with table.watch("keyed", after="1@another", restart_limit=0) as changes:
        assert next(changes).is_last
    token, _ = store.issue_token(str(NOW), verbs=["read"], tables=["t"], owners=["keyed"])
    with client.connect(URL, token=token) as narrow:
        assert narrow.table("t").count("keyed") == 1
        with raises(client.Forbidden, "ann"):
            narrow.table("t").count("ann")
    store.revoke_subject(str(NOW))
    assert all(getattr(client, name) for name in client.__all__)


def refusals(client: Any, store: Any) -> None:
    """What `timetier-client` lacks."""
    for call in (client.connect, lambda: asyncio.run(client.connect_async()), lambda: client.TableSink(None)):
        with raises(client.InvalidRequest, "install timetier"):
            call()
    for call in (store.status, store.table("t").dataset, store.table("t").cold_dataset):
        with raises(client.InvalidRequest, "does not offer"):
            call()


def adapters(client: Any, store: Any) -> None:
    from langgraph.checkpoint.base import empty_checkpoint

    saver = importlib.import_module(".integrations.langgraph", PACKAGE).TimeTierSaver(store.table("t"))
    checkpoint = {**empty_checkpoint(), "channel_values": {"notes": ["hi"] * 9_000}, "channel_versions": {"notes": 1}}
    saved = saver.put({"configurable": {"thread_id": "thread", "checkpoint_ns": ""}}, checkpoint, {}, {"notes": 1})
    assert saver.get(saved)["channel_values"] == checkpoint["channel_values"]

    session = importlib.import_module(".integrations.openai_agents", PACKAGE).TimeTierSession("chat", store.table("t"))
    items = [{"role": "user", "content": "hi"}]
    asyncio.run(session.add_items(items))
    assert asyncio.run(session.get_items()) == items


if __name__ == "__main__":
    PACKAGE, URL, TOKEN = sys.argv[1:4]
    package = importlib.import_module(PACKAGE)
    with package.connect(URL, token=TOKEN) as connected:
        for part in sys.argv[4:]:
            globals()[part](package, connected)
        connected.drop_table("t")
        assert not connected.table("t").owners().owners
    print(f"{package.__file__} has passed:", *sys.argv[4:])
