"""A checkpointer for LangGraph: `pip install 'timetier[langgraph]'`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from typing import Any, Self

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    PendingWrite,
    get_checkpoint_id,
    get_checkpoint_metadata,
    writes_sort_key,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from .. import AsyncTable, InvalidRequest, Table
from .channel_versions import next_version, with_plain_versions
from .checkpoint_items import Entry, Saved, Threads, Typed, Writes
from .common import Bridge, owner_of
from .graph_pickling import pickle_markers_by_name
from .pieces import Key

pickle_markers_by_name()


class TimeTierSaver(BaseCheckpointSaver[Any]):
    """Keeps each thread in a timeline of `table`, which must hold nothing else.

    With a table of `connect()` all calls work anywhere. With one of `connect_async()` create the saver on its event
    loop; synchronous calls then work from other threads. It can be pickled if its table can, and then works anywhere.
    `BaseCheckpointSaver` describes the calls.
    """

    def __init__(self, table: Table[Any] | AsyncTable[Any], *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde=serde)
        self._bridge = Bridge(table)
        self._run, self._wait = self._bridge.run, self._bridge.wait
        self._opened: Threads | None = None if self._bridge.is_deferred else Threads(self._bridge.table)

    def __getstate__(self) -> dict[str, Any]:
        state = vars(self) | {"_opened": None}
        if self.serde is type(self).serde:  # it has a closure, which only cloudpickle takes
            state.pop("serde", None)
        return state

    def __copy__(self) -> Self:
        """LangGraph makes copies with another serializer. They share the queues, or would overtake each other."""
        clone = type(self).__new__(type(self))
        vars(clone).update(vars(self))
        return clone

    @property
    def _threads(self) -> Threads:
        if self._opened is None or self._opened.table is not self._bridge.table:  # it has another connection
            self._opened = Threads(self._bridge.table)
        return self._opened

    def get_next_version(self, current: Any, channel: None) -> Any:
        return next_version(current)

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        entry = self._run(self._find(config))
        return None if entry is None else self._tuple(entry)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        entry = await self._wait(self._find(config))
        return None if entry is None else self._tuple(entry)

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        saved = self._saved(config, checkpoint, metadata)
        self._run(self._threads.put(saved))
        return _config(saved, saved.id)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        saved = self._saved(config, checkpoint, metadata)
        await self._wait(self._threads.put(saved))
        return _config(saved, saved.id)

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self._run(self._threads.put_writes(*self._writes(config, writes, task_id, task_path)))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await self._wait(self._threads.put_writes(*self._writes(config, writes, task_id, task_path)))

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        return self._run(self._history(config, channels))

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        return await self._wait(self._history(config, channels))

    def delete_thread(self, thread_id: str) -> None:
        self._run(self._threads.delete_thread(owner_of(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        await self._wait(self._threads.delete_thread(owner_of(thread_id)))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        self._run(self._delete_runs(_names(run_ids)))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        await self._wait(self._delete_runs(_names(run_ids)))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        self._run(self._threads.copy(str(source_thread_id), str(target_thread_id)))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self._wait(self._threads.copy(str(source_thread_id), str(target_thread_id)))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        self._run(self._prune(_names(thread_ids), strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._wait(self._prune(_names(thread_ids), strategy))

    async def _find(self, config: RunnableConfig) -> Entry | None:
        thread, namespace = _place(config)
        return await self._threads.one(owner_of(thread), namespace, get_checkpoint_id(config))

    def _saved(self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata) -> Saved:
        values = map(
            self.serde.dumps_typed, (get_checkpoint_metadata(config, metadata), with_plain_versions(checkpoint))
        )
        return Saved(*_place(config), checkpoint["id"], get_checkpoint_id(config), *values)

    def _writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str, path: str
    ) -> tuple[str, str, str, Writes]:
        values = [
            (WRITES_IDX_MAP.get(channel, index), channel, self.serde.dumps_typed(value))
            for index, (channel, value) in enumerate(writes)
        ]
        return *_place(config), config["configurable"]["checkpoint_id"], Writes(task, path, values)

    def _tuple(self, entry: Entry) -> CheckpointTuple:
        saved, load = entry.saved, self.serde.loads_typed
        parent = _config(saved, saved.parent) if saved.parent else None
        pending = self._pending(entry)
        return CheckpointTuple(_config(saved, saved.id), load(saved.checkpoint), load(saved.metadata), parent, pending)

    def _pending(self, entry: Entry) -> list[PendingWrite]:
        """Return the writes in LangGraph's order. Of repeated ones the first counts, but of special ones the last."""
        found: dict[tuple[str, int], tuple[str, str, Typed]] = {}
        for writes in entry.writes:
            for index, channel, value in writes.values:
                if index < 0 or (writes.task, index) not in found:
                    found[writes.task, index] = writes.path, channel, value
        order = sorted(found, key=lambda key: writes_sort_key(found[key][0], *key))
        return [(key[0], found[key][1], self.serde.loads_typed(found[key][2])) for key in order]

    async def _lineage(self, saved: Saved, channels: set[str]) -> AsyncIterator[tuple[Entry, set[str], dict[str, Any]]]:
        """Iterate over the ancestors that a `DeltaChannel` is rebuilt from: with the channels, and their values."""
        ancestors = self._threads.ancestors(saved)
        while channels and (entry := await anext(ancestors, None)):
            values = self.serde.loads_typed(entry.saved.checkpoint)["channel_values"]
            yield entry, channels, values
            channels = channels - values.keys()

    async def _history(self, config: RunnableConfig, channels: Sequence[str]) -> dict[str, DeltaChannelHistory]:
        """Like the inherited method, which takes a round trip for each ancestor."""
        found = {channel: DeltaChannelHistory(writes=[]) for channel in channels}
        if channels and (start := await self._find(config)):
            async for entry, wanted, values in self._lineage(start.saved, set(channels)):
                pending = self._pending(entry)
                for channel in wanted:
                    found[channel]["writes"][:0] = [write for write in pending if write[1] == channel]
                    if channel in values:
                        found[channel]["seed"] = values[channel]
        return found

    async def _prune(self, threads: Collection[str], strategy: str) -> None:
        if strategy not in ("keep_latest", "delete"):
            raise InvalidRequest(f"strategy={strategy!r}: pass 'keep_latest' or 'delete'")
        for owner in map(owner_of, threads):
            if strategy == "delete":
                await self._threads.delete_thread(owner)
            else:
                await self._keep_latest(owner)

    async def _keep_latest(self, owner: str) -> None:
        newest: dict[str, Saved] = {}
        ended: set[str] = set()
        unwanted: dict[tuple[str, str], list[Key]] = {}
        deltas: set[str] = set()
        async for saved, _, keys in self._threads.entries(owner):
            deltas.update(self.serde.loads_typed(saved.metadata).get("counters_since_delta_snapshot") or ())
            newest.setdefault(saved.namespace, saved)
            unwanted[saved.namespace, saved.id] = keys
        for namespace, saved in sorted(newest.items()):  # a graph before its subgraphs
            caller, step = self._caller(saved)
            if step and (caller in ended or (caller in newest and step < newest[caller].id)):
                ended.add(namespace)
                continue
            del unwanted[namespace, saved.id]
            checkpoint = self.serde.loads_typed(saved.checkpoint)
            rebuilt = deltas.intersection(checkpoint["channel_versions"]).difference(checkpoint["channel_values"])
            async for entry, _, _ in self._lineage(saved, rebuilt):
                unwanted.pop((namespace, entry.saved.id), None)
        strays = [[key] for key in await self._threads.stray_writes(owner, newest.values())]
        await self._threads.delete(owner, [*unwanted.values(), *strays], ended)

    def _caller(self, saved: Saved) -> tuple[str, str | None]:
        """Return the namespace and checkpoint from which alone a call of a subgraph can be resumed, if there are such.

        The namespace of one call has the id of a task, after a colon. A subgraph with a memory of its own has none.
        """
        parents = self.serde.loads_typed(saved.metadata).get("parents") or {}
        caller = max((one for one in parents if saved.namespace.startswith(f"{one}|")), key=len, default="")
        return caller, parents.get(caller) if ":" in saved.namespace else None

    async def _delete_runs(self, runs: Collection[str]) -> None:
        if not runs:
            return
        async for owner in self._threads.owners():
            found = [
                keys
                async for saved, _, keys in self._threads.entries(owner)
                if (run := self.serde.loads_typed(saved.metadata).get("run_id")) is not None and str(run) in runs
            ]
            await self._threads.delete(owner, found)

    async def _search(
        self, config: RunnableConfig | None, filter: dict[str, Any] | None, before: RunnableConfig | None
    ) -> AsyncIterator[Entry]:
        given = (config or {}).get("configurable", {})
        namespace, only = given.get("checkpoint_ns"), given.get("checkpoint_id")
        end = get_checkpoint_id(before) if before else None
        async for owner in _just(owner_of(given["thread_id"])) if "thread_id" in given else self._threads.owners():
            async for entry in self._threads.entries(owner, namespace, only=only, before=end):
                metadata = self.serde.loads_typed(entry.saved.metadata) if filter else {}
                if all(metadata.get(key) == value for key, value in (filter or {}).items()):
                    yield entry

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        entries, count = self._search(config, filter, before), 0
        while (limit is None or count < limit) and (entry := await self._wait(_next(entries))):
            yield self._tuple(entry)
            count += 1

    def list(  # last, as it hides the built-in
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        entries, count = self._search(config, filter, before), 0
        while (limit is None or count < limit) and (entry := self._run(_next(entries))):
            yield self._tuple(entry)
            count += 1


async def _just(owner: str) -> AsyncIterator[str]:
    yield owner


async def _next(entries: AsyncIterator[Entry]) -> Entry | None:
    return await anext(entries, None)


def _place(config: RunnableConfig) -> tuple[str, str]:
    return str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns") or ""


def _config(saved: Saved, checkpoint: str) -> RunnableConfig:
    return {"configurable": {"thread_id": saved.thread, "checkpoint_ns": saved.namespace, "checkpoint_id": checkpoint}}


def _names(names: Sequence[str]) -> set[str]:
    if isinstance(names, str):  # else each of its letters would be deleted
        raise InvalidRequest(f"pass a list of ids, not the text {names!r}")
    return set(map(str, names))
