"""Sends a store and each kind of table to a Ray task, and prints what came of it. It runs with 0.4 and later releases.

Arguments: Ray's address, the namespace, the folder from which tasks import `timetier`, and a word to use Ray Data too.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import ray
import timetier


def use(store: Any, plain: Any, typed: Any, async_plain: Any, async_typed: Any) -> tuple[dict[str, Any], Any]:
    async def write_and_read(table: Any, timestamp: int, value: Any) -> str:
        await table.put("ann", timestamp, value)
        return repr((await table.get("ann", timestamp)).value)

    plain.put("ann", 1, b"1")
    found = {"store": store.table(plain.name).count("ann"), "bytes": repr(plain.get("ann", 1).value)}
    typed.put("ann", 2, [2])
    return found | {
        "typed": repr(typed.get("ann", 2).value),
        "async bytes": asyncio.run(write_and_read(async_plain, 3, b"3")),
        "async typed": asyncio.run(write_and_read(async_typed, 4, [4])),
        "task": timetier.__version__,
        "folder": str(Path(timetier.__file__).parents[1]),
    }, async_typed


def main(address: str, namespace: str, folder: str, *with_ray_data: str) -> None:
    ray.init(address, runtime_env={"env_vars": {"PYTHONPATH": folder}}, log_to_driver=False)
    with timetier.connect(namespace=namespace) as store:
        name = f"job-{ray.get_runtime_context().get_job_id()}"
        plain, typed = store.table(name), store.table(name, values=list[int])
        task: Any = ray.remote(num_cpus=0, max_retries=0)(use)
        found, returned = ray.get(task.remote(store, plain, typed, plain.asynchronous, typed.asynchronous))
        found |= {"program": timetier.__version__, "returned": repr(asyncio.run(returned.get("ann", 2)).value)}
        if with_ray_data:
            copy = store.table(f"{name}-copy")
            plain.ray_dataset(parallelism=1).write_datasink(timetier.TableSink(copy))
            found["copied"] = copy.count("ann")
    print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
