"""The frameworks' own suite and runner, and the examples of the guide, on a local store."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import timetier
from agents import Agent, RunConfig, Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.conformance.capabilities import ALL_CAPABILITIES
from support.graphs import Log, review
from timetier.actors.runtime import store_choice
from timetier.integrations.langgraph import TimeTierSaver
from timetier.integrations.openai_agents import TimeTierSession

Ways = dict[str, dict[str, Any]]
each_way = pytest.mark.parametrize("way", ["direct", "http"])
pytestmark = pytest.mark.long


@pytest.fixture
def ways(monkeypatch: pytest.MonkeyPatch) -> Iterator[Ways]:
    """The arguments of `connect`, for either way."""
    with timetier.local() as store:
        monkeypatch.setenv("TIMETIER_DATA", str(store.folder))
        monkeypatch.setattr(store_choice, "is_connected", lambda: False)  # other tests of this process use Ray
        url, token = store.gateway()
        yield {"direct": {}, "http": {"address": url, "token": token}}


@each_way
def test_langgraphs_suite_passes_with_all_capabilities(ways: Ways, way: str) -> None:
    async def saver() -> AsyncGenerator[TimeTierSaver]:
        async with await timetier.connect_async(**ways[way]) as store:
            yield TimeTierSaver(store.table(f"suite-{way}"))

    results = asyncio.run(validate(checkpointer_test(way)(saver))).results
    assert [failure for result in results.values() for failure in result.failures] == []
    assert {name for name, result in results.items() if result.passed} == {one.value for one in ALL_CAPABILITIES}
    assert sum(result.tests_passed for result in results.values()) >= 81


@each_way
def test_the_runner_of_the_agents_sdk_remembers_earlier_turns(ways: Ways, way: str) -> None:
    @function_tool
    def weather(city: str) -> str:
        return f"rain in {city}"

    steps = [function_call("weather", {"city": "Oslo"}, call_id="1"), *map(assistant_message, ("wet", "yes"))]
    model = ScriptedModel([[step] for step in steps])
    agent, quiet = Agent(name="a", model=model, tools=[weather]), RunConfig(tracing_disabled=True)

    async def turn(text: str) -> list[Any]:
        async with await timetier.connect_async(**ways[way]) as store:
            session = TimeTierSession(way, store.table("chats"))
            result = await Runner.run(agent, text, session=session, run_config=quiet)
            assert await session.get_items() == result.to_input_list()
            return result.to_input_list()

    first = asyncio.run(turn("weather?"))
    assert (len(first), first[2]["output"]) == (4, "rain in Oslo")
    asyncio.run(turn("umbrella?"))
    assert model.calls[-1].input == [*first, {"role": "user", "content": "umbrella?"}]


def test_the_examples_of_the_page_run(ways: Ways, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (Path(__file__).parents[2] / "docs/guide/integrations.md").read_text()
    agent = Agent(name="a", model=ScriptedModel([[assistant_message("hi")]]))
    builder = review(None).builder  # type: ignore[arg-type]
    connect = timetier.connect
    with connect(**ways["http"]) as store, ExitStack() as opened:  # the page leaves its connections open
        monkeypatch.setattr(timetier, "connect", lambda: opened.enter_context(connect()))
        for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
            exec(code, {"builder": builder, "agent": agent, "question": Log(log=[])})
        assert store.table("threads").count("alice") > 2
        assert store.table("sessions").count("alice") == 2
