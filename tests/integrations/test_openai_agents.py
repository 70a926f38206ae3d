"""The session, by the calls of its protocol. `test_on_ray.py` has it below the SDK's runner."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import pytest
import timetier
from agents import Agent, Runner, SQLiteSession
from agents.extensions.memory.encrypt_session import EncryptedSession
from agents.memory import OpenAIResponsesCompactionSession, Session
from agents.testing import ScriptedModel, assistant_message
from cryptography.fernet import InvalidToken
from servers.gateway import ServedGateway
from support.waiting import TIMEOUT_S, until
from timetier.actors.client.pickled_tables import unpickled_async_table
from timetier.integrations import openai_agents
from timetier.integrations.openai_agents import TimeTierSession

pytestmark = pytest.mark.long


def said(*texts: object) -> list[Any]:
    return [{"role": "user", "content": str(text)} for text in texts]


def test_items_keep_their_order_and_limits_take_the_newest(store: timetier.Store) -> None:
    async def body() -> None:
        table = store.table("t")
        session, items = TimeTierSession("a", table), said("é\0😀", "\ud83d", *range(1_200))
        assert isinstance(session, Session)
        assert (await session.get_items(), await session.pop_item()) == ([], None)
        for part in (items[:1], [], items[1:]):
            await session.add_items(part)
        assert await session.get_items() == await session.get_items(20_000) == items
        assert await session.get_items(1_001) == items[-1_001:]
        assert (await session.get_items(0), await session.get_items(-1)) == ([], items)
        assert session.session_settings == SQLiteSession("a").session_settings
        limited = TimeTierSession("a", table, session_settings={"limit": 2})
        assert (await limited.get_items(), await limited.get_items(3)) == (items[-2:], items[-3:])
        assert await session.pop_item() == items[-1]
        with pytest.raises(TypeError):
            await session.add_items([*said("lost"), {"content": object()}])  # type: ignore[list-item]
        assert await session.get_items() == items[:-1]
        await session.clear_session()
        await session.add_items(said("anew"))
        assert [item.value for item in store.table("t", values="json").iterate("a")] == said("anew")

    asyncio.run(body())


def test_sessions_of_any_id_stay_apart(store: timetier.Store) -> None:
    async def body() -> None:
        names = ["", "a/b", "x" * 300, "x" * 301]
        for name in names:
            await TimeTierSession(name, store.table("t")).add_items(said(name))
        assert [await TimeTierSession(name, store.table("t")).get_items() for name in names] == list(map(said, names))

    asyncio.run(body())


def test_beside_other_writers_each_item_is_popped_once_or_stays(store: timetier.Store) -> None:
    async def add(name: str) -> None:
        for number in range(15):
            await TimeTierSession("a", store.table("t")).add_items(said(f"{name} {number}"))

    async def pop() -> list[Any]:
        return [await TimeTierSession("a", store.table("t")).pop_item() for _ in range(10)]

    async def body() -> None:
        session = TimeTierSession("a", store.table("t"))
        await session.add_items(said(*range(30)))
        popped, _ = await asyncio.gather(asyncio.gather(pop(), pop(), pop()), asyncio.gather(add("x"), add("y")))
        stayed: list[Any] = await session.get_items()
        found = [item["content"] for items in (*popped, stayed) for item in items]
        assert sorted(found) == sorted([*map(str, range(30)), *(f"{name} {at}" for name in "xy" for at in range(15))])

    asyncio.run(body())


def test_a_pop_that_is_always_overtaken_gives_up_and_removes_nothing(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    delete = timetier.AsyncTable.delete

    async def overtaken(self: Any, *given: Any, **named: Any) -> int:
        await self.append("a", b"{}")
        return await delete(self, *given, **named)

    monkeypatch.setattr(timetier.AsyncTable, "delete", overtaken)
    monkeypatch.setattr(openai_agents, "_ATTEMPTS", 3)
    session = TimeTierSession("a", gateway.tiers.table())
    asyncio.run(session.add_items(said("first")))
    with pytest.raises(timetier.Unavailable, match="nothing was popped"):
        asyncio.run(session.pop_item())
    assert asyncio.run(session.get_items()) == [*said("first"), {}, {}, {}]


def test_large_items_keep_their_place_and_leave_no_rest(store: timetier.Store) -> None:
    async def body() -> None:
        session, items = TimeTierSession("a", store.table("t")), said("look", "i" * (3 << 20), "and", "j" * (2 << 20))
        await session.add_items(items)
        assert (await session.get_items(), await session.get_items(3)) == (items, items[1:])
        assert [await session.pop_item() for _ in range(3)] == items[:0:-1]
        assert store.table("t").count("a") == 1

    asyncio.run(body())


def test_an_idle_session_expires_and_can_begin_anew(gateway: ServedGateway) -> None:
    session = TimeTierSession("a", gateway.tiers.table("idle"))
    asyncio.run(session.add_items(said("old", "i" * (2 << 20))))
    until(lambda: gateway.tiers.sink("idle", before=-1, now_us=1 << 61).idle_timelines, "it has expired")
    assert (asyncio.run(session.get_items()), gateway.tiers.table("idle").count("a")) == ([], 0)
    asyncio.run(session.add_items(said("new")))
    assert asyncio.run(session.get_items()) == said("new")


@pytest.mark.parametrize("clears", [True, False])
def test_a_history_of_several_pages_is_one_that_has_existed(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch, clears: bool
) -> None:
    timeline, pages = timetier.AsyncTable.timeline, list[Any]()

    async def overtaken(self: Any, *given: Any, **named: Any) -> Any:
        pages.append(await timeline(self, *given, **named))
        if len(pages) == 1:
            batch = timetier.Batch().clear() if clears else timetier.Batch()
            await self.apply("a", batch.append(b"{}"))
        return pages[-1]

    monkeypatch.setattr(timetier.AsyncTable, "timeline", overtaken)
    monkeypatch.setattr(openai_agents, "_PAGE", 2)
    session = TimeTierSession("a", gateway.tiers.table())
    asyncio.run(session.add_items(said(*range(5))))
    assert asyncio.run(session.get_items()) == ([{}] if clears else said(*range(5)))


def test_a_table_of_asyncio_that_was_passed_to_an_actor_serves_while_its_loop_runs(gateway: ServedGateway) -> None:
    table = unpickled_async_table(lambda: gateway.tiers.store, "t", gateway.tiers.table().policy)

    async def body() -> TimeTierSession:
        session = TimeTierSession("a", table)
        await session.add_items(said("hello"))
        assert await session.get_items() == said("hello")
        return session

    with pytest.raises(timetier.InvalidRequest, match="on its event loop"):
        TimeTierSession("a", table)
    with asyncio.Runner() as runner:
        session = runner.run(body())
        with pytest.raises(timetier.InvalidRequest, match="would wait forever"):
            asyncio.run(asyncio.wait_for(session.get_items(), TIMEOUT_S))


def test_a_store_that_is_closed_during_a_write_does_not_cancel_the_caller(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = threading.Event()

    async def slow(*_: Any) -> None:
        begun.set()
        await asyncio.Event().wait()

    async def body(store: timetier.Store) -> None:
        adding = asyncio.create_task(TimeTierSession("a", store.table("t")).add_items(said("hello")))
        assert await asyncio.to_thread(begun.wait, TIMEOUT_S)
        await asyncio.to_thread(store.close)
        await asyncio.wait([adding])
        assert not adding.cancelled()
        assert isinstance(adding.exception(), timetier.OutcomeUnknown)

    monkeypatch.setattr(timetier.AsyncTable, "apply", slow)
    with timetier.connect(gateway.url, token=gateway.token) as store:
        asyncio.run(body(store))


def compacting(session: Any, output: list[Any], *, by_itself: bool = False) -> OpenAIResponsesCompactionSession:
    async def compact(**_: Any) -> Any:
        return SimpleNamespace(output=output, usage=None)

    client: Any = SimpleNamespace(responses=SimpleNamespace(compact=compact))
    return OpenAIResponsesCompactionSession(
        "a", session, client=client, compaction_mode="input", should_trigger_compaction=lambda _: by_itself
    )


def test_a_compaction_of_many_pictures_is_one_write(store: timetier.Store) -> None:
    async def body() -> None:
        session, pictures = TimeTierSession("a", store.table("t")), said(*(f"{at:900000}" for at in range(20)))
        await session.add_items(said("old"))
        await compacting(session, pictures).run_compaction({"force": True})
        assert await session.get_items() == pictures
        assert store.table("t").timeline("a", limit=1).version == 2

    asyncio.run(body())


@pytest.mark.parametrize(("count", "writes"), [(2, 1), (3, 2), (5, 3)])
def test_a_compaction_that_fails_at_any_write_loses_no_item(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch, count: int, writes: int
) -> None:
    apply, left = timetier.AsyncTable.apply, 0

    async def failing(*given: Any, **named: Any) -> Any:
        nonlocal left
        if (left := left - 1) < 0:
            raise timetier.Unavailable("away")
        return await apply(*given, **named)

    session, summary = TimeTierSession("a", gateway.tiers.table()), said(*range(count))
    asyncio.run(session.add_items(said("old")))
    monkeypatch.setattr(timetier.AsyncTable, "apply", failing)
    monkeypatch.setattr(openai_agents, "_BATCH_ITEMS", 3)
    for allowed in range(writes):
        left = allowed
        with pytest.raises(timetier.Unavailable):
            asyncio.run(compacting(session, summary).run_compaction({"force": True}))
        assert asyncio.run(session.get_items())[:1] == said("old")
    left = writes
    asyncio.run(compacting(session, summary).run_compaction({"force": True}))
    assert asyncio.run(session.get_items()) == summary


def test_a_compaction_does_not_bypass_a_subclass(gateway: ServedGateway) -> None:
    class Redacting(TimeTierSession):
        async def add_items(self, items: list[Any]) -> None:
            await super().add_items(said(*"*" * len(items)))

    session = Redacting("a", gateway.tiers.table())
    asyncio.run(session.add_items(said("old", "older")))
    asyncio.run(compacting(session, said("secret")).run_compaction({"force": True}))
    assert asyncio.run(session.get_items()) == said("*")


def test_a_call_takes_more_than_a_batch_and_writes_nothing_before_a_bad_item(gateway: ServedGateway) -> None:
    session, items = TimeTierSession("a", gateway.tiers.table()), said(*range(10_001))
    with pytest.raises(timetier.TooLarge, match="item 10001"):
        asyncio.run(session.add_items([*items, *said("x" * (64 << 20))]))
    asyncio.run(session.add_items(items))
    assert asyncio.run(session.get_items()) == items


CALLS: list[Any] = [{"type": "function_call", "call_id": id, "name": "f", "arguments": "{}"} for id in "12"]
OUTPUTS: list[Any] = [{"type": "function_call_output", "call_id": id, "output": "rain"} for id in "12"]


@pytest.mark.parametrize("cut", ["limit", "keep_last", "time"])
def test_a_model_gets_no_output_whose_call_was_cut_off(gateway: ServedGateway, cut: str) -> None:
    async def model_input(name: str) -> Any:
        table, model = gateway.tiers.table(), ScriptedModel([[assistant_message("ok")]])
        session: Any = TimeTierSession(name, table, session_settings={"limit": 3} if cut == "limit" else None)
        session = EncryptedSession(name, session, "key") if "encrypted" in name else session
        session = compacting(session, []) if "compacting" in name else session
        await session.add_items([*said("weather?"), *CALLS, *OUTPUTS])
        if cut == "keep_last":
            table.delete_range(name, keep_last=3)
        elif cut == "time":
            table.delete_range(name, before=table.timeline(name).items[2])
        await Runner.run(Agent(name="a", model=model), "thanks", session=session)
        return model.calls[-1].input

    for name in ("plain", "compacting", "encrypted"):
        assert asyncio.run(model_input(name)) == [CALLS[1], OUTPUTS[1], *said("thanks")], name


def test_only_a_limit_of_the_caller_shows_an_output_without_its_call(gateway: ServedGateway) -> None:
    session = TimeTierSession("a", gateway.tiers.table())
    answers: list[Any] = [{"type": "mcp_approval_response", "approval_request_id": id} for id in "34"]
    whole: list[Any] = [CALLS[1], OUTPUTS[1], {"type": "mcp_approval_request", "id": "4"}, answers[1], "odd", {}]
    asyncio.run(session.add_items([OUTPUTS[0], answers[0], *whole]))
    assert asyncio.run(session.get_items()) == asyncio.run(session.get_items(99)) == whole
    assert asyncio.run(session.get_items(5)) == whole[1:]


def test_a_pop_with_a_wrong_key_raises_and_keeps_all_items(store: timetier.Store) -> None:
    async def body() -> None:
        session: Any = TimeTierSession("a", store.table("t"))
        right, wrong = (EncryptedSession("a", session, key) for key in ("right", "wrong"))
        await right.add_items(said(*range(3)))
        with pytest.raises(InvalidToken):
            await wrong.pop_item()
        assert [await right.pop_item(), *await right.get_items()] == said(2, 0, 1)

    asyncio.run(body())


@pytest.mark.parametrize("limit", [None, 2])
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_run_compacts_what_the_model_has_seen_as_with_the_session_of_the_sdk(
    gateway: ServedGateway, limit: int | None, is_encrypted: bool
) -> None:
    async def history(stored: Any) -> Any:
        session: Any = compacting(stored, said("summary"), by_itself=True)
        session = EncryptedSession("a", session, "key") if is_encrypted else session
        await session.add_items(said(*range(5)))
        await Runner.run(Agent(name="a", model=ScriptedModel([[assistant_message("ok")]])), "hello", session=session)
        return await session.get_items(99)

    ours = TimeTierSession("a", gateway.tiers.table(), session_settings={"limit": limit})
    theirs = SQLiteSession("a", session_settings={"limit": limit})
    assert asyncio.run(history(ours)) == asyncio.run(history(theirs)) == said(*range(3 if limit else 0), "summary")


@pytest.mark.parametrize("batch_items", [2, 100])
@pytest.mark.parametrize("summary", [[], ["x", "y", "z"]])
def test_the_newest_items_are_replaced_with_the_expired_ones_unless_the_session_has_changed(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch, batch_items: int, summary: list[str]
) -> None:
    async def body() -> None:
        session = TimeTierSession("a", gateway.tiers.table())
        await session.add_items(said("old", "old", "kept", "old", 1, 2))
        for is_overtaken in (True, False):
            snapshot = await session._get_compaction_snapshot(3, prune_prefix=lambda item: [item] == said("old"))
            assert snapshot is not None and not snapshot.complete
            await session.add_items(said(3) if is_overtaken else [])
            assert await snapshot.replace_suffix(1, said(*summary)) is not is_overtaken
        assert await session.get_items() == said("kept", "old", 1, *summary)

    monkeypatch.setattr(openai_agents, "_BATCH_ITEMS", batch_items)
    asyncio.run(body())
