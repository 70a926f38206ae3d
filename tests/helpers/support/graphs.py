"""Small graphs of LangGraph, without a model."""

import operator
from collections.abc import Sequence
from typing import Annotated, Any, TypedDict

from langchain_core.runnables import RunnableConfig
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt


def _extended(state: list[str], writes: Sequence[list[str]]) -> list[str]:
    return [*state, *(one for write in writes for one in write)]


class Log(TypedDict):
    log: Annotated[list[str], operator.add]


class DeltaLog(TypedDict):
    log: Annotated[list[str], DeltaChannel(_extended, snapshot_frequency=7)]


def thread(name: object, **more: str) -> RunnableConfig:
    return {"configurable": {"thread_id": name, **more}}


def echo(saver: BaseCheckpointSaver[Any], state: Any = Log) -> Any:
    """Adds the number of entries to the log."""
    graph = StateGraph(state).add_node("count", lambda state: {"log": [str(len(state["log"]))]})
    return graph.add_edge(START, "count").compile(checkpointer=saver)


def review(saver: BaseCheckpointSaver[Any]) -> Any:
    """Drafts, has a subgraph ask two questions in one node, and sends."""
    inner = StateGraph(Log).add_node("ask", lambda state: {"log": [interrupt("who?"), interrupt("when?")]})
    asking: Any = inner.add_edge(START, "ask").compile()
    graph = StateGraph(Log).add_sequence(
        [
            ("draft", lambda state: {"log": ["draft"]}),
            ("review", lambda state: asking.invoke({"log": []})),
            ("send", lambda state: {"log": ["sent"]}),
        ]
    )
    return graph.add_edge(START, "draft").compile(checkpointer=saver)
