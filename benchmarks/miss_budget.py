"""Counts what a read costs whose page is missing or has changed: CPU time, messages, RocksDB calls and bytecodes.

    python -m benchmarks.miss_budget [--calls 300] [--json]

A client, a cache node and three replicas run in one process, with real sockets and RocksDB. Each timeline has 25 items
of 200 bytes. Those that are read as missing are in no node's memory, version caches included. Figures are per read,
summed over client and nodes; the CPU time is the median of the calls.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

from timetier.cluster.api.client.table import AsyncTable
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.base.support.garbage_collector import collect_rarely
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, host_id
from timetier.cluster.model.config.model import Config
from timetier.cluster.model.messages import encode
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.service import StorageService
from timetier.jobs.bench.data import Dataset
from timetier.jobs.commands.common import table_of

from .harness.command import temporary_folder
from .harness.nodes import SECRET, make_service, open_store, topology_in
from .harness.prefill import fill

TABLE = "bench"
PAGE = 20
MANY = 50
CASES = ("cached page", "changed page", "missing item", "missing page")
_TRACED_CALLS = 3
_ONE_IN = 10  # calls of `MANY` reads, to single ones
_LEARNT_S = 0.08  # after a write, until all replicas know that it was chosen
_COUNTED = {
    encode.__code__: "messages",
    RocksEngine.get.__code__: "gets",
    RocksEngine.get_many.__code__: "gets",
    RocksEngine.scan.__code__: "scans",
}

Call = Callable[[], Awaitable[object]]


@asynccontextmanager
async def nodes_in(folder: Path, config: Config) -> AsyncIterator[dict[str, Any]]:
    """Run the storage and cache nodes in this process. Yields their services by name."""
    topology, secret = topology_in(folder, config), bytes.fromhex(SECRET)
    services = {}
    async with AsyncExitStack() as stack:
        for name in topology.node_names():
            if name.startswith("cold"):
                continue
            transport = DirectTransport(secret, host_id=host_id())
            transport.update(topology.addresses)
            stack.push_async_callback(transport.close)
            service = services[name] = make_service(name, folder, config, topology, transport)
            await service.start()
            stack.push_async_callback(service.stop)
            if isinstance(service, StorageService):
                service._node.identity.mark_formatted()
                service.allow_votes()
            path = topology.addresses[name].unix_path
            server = DirectServer(service.handle, secret, begin=service.begin, name=name, unix_path=path)
            await server.start()
            stack.push_async_callback(server.stop)
        yield services


@contextmanager
def counting(counts: Counter[str]) -> Iterator[None]:
    """Count the bytecodes of this thread, and the calls of `_COUNTED`."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        frame.f_trace_opcodes = True
        if event == "opcode":
            counts["bytecodes"] += 1
        elif event == "call" and frame.f_code in _COUNTED:
            counts[_COUNTED[frame.f_code]] += 1
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)


class Cases:
    """Prepares the calls of each case. No timeline is read as missing twice."""

    def __init__(self, table: AsyncTable, data: Dataset) -> None:
        self._table, self._data = table, data
        self._hot, self._unread = data.names[:MANY], iter(data.names[MANY:])
        self._time = data.base + data.per_owner * data.step

    async def call(self, case: str, reads: int) -> Call:
        """Return the next call of a case, with that many reads."""
        table, owners = self._table, self._hot[:reads]
        if case.startswith("missing"):
            owners = [next(self._unread) for _ in range(reads)]
        else:
            await table.timelines(owners, limit=PAGE)
        if case == "missing item":
            return lambda: table.get_many([(owner, self._data.base) for owner in owners])
        if case == "changed page":
            self._time += 1
            await table.put_many([self._data.write(owner, self._time) for owner in owners])
            await asyncio.sleep(_LEARNT_S)
        return lambda: table.timelines(owners, limit=PAGE)

    async def measure(self, case: str, reads: int, calls: int) -> dict[str, float]:
        """Return the figures of one read."""
        spent = []
        for _ in range(calls):
            call = await self.call(case, reads)
            began = time.thread_time()
            await call()
            spent.append(time.thread_time() - began)
        traced = []
        for _ in range(_TRACED_CALLS):
            call = await self.call(case, reads)
            counts: Counter[str] = Counter()
            with counting(counts):
                await call()
            traced.append(counts)
        least = {name: min(one[name] for one in traced) for name in ("messages", "gets", "scans", "bytecodes")}
        return {"cpu_us": statistics.median(spent) * 1e6 / reads} | {name: n / reads for name, n in least.items()}


async def measure(folder: Path, calls: int) -> dict[str, dict[str, float]]:
    """Return the figures by case."""
    few = max(1, calls // _ONE_IN)
    owners = MANY + 2 * (calls + _TRACED_CALLS + MANY * (few + _TRACED_CALLS))
    data = Dataset("owner-", owners, time.time_ns() // 1_000 - 10**9, 1_000_000)
    config = Config.from_json(json.dumps({"data_dir": str(folder), "default_table": {}}))
    fill(folder, topology_in(folder, config), config, TABLE, data, replicas=config.storage.replicas)
    async with nodes_in(folder, config), open_store(folder, config) as store:
        collect_rarely()
        cases = Cases(store.table(TABLE), data)
        return {
            f"{case}, {reads} a call": await cases.measure(
                case, reads, few if reads > 1 or "changed" in case else calls
            )
            for reads in (1, MANY)
            for case in CASES
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=300, help="of single reads; a tenth as many of the others")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.calls < 1:
        parser.error("--calls: pass 1 or more")
    with temporary_folder("miss", None) as folder, asyncio.Runner(loop_factory=new_event_loop) as runner:
        report = runner.run(measure(folder, options.calls))
    if options.json:
        print(json.dumps(report))
        return
    rows = [[case, *(f"{value:,.2f}" for value in found.values())] for case, found in report.items()]
    print(table_of(["a read of a", "CPU, us", "messages", "gets", "scans", "bytecodes"], rows))


if __name__ == "__main__":
    main()
