"""What PostgreSQL takes to get the same items in and out: `COPY`, `pg_dump` and `pg_restore`, for one copy."""

from __future__ import annotations

import os
import resource
import subprocess
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv

from ..systems import servers
from .phases import Posts

_TABLE = "CREATE TABLE items (owner text, at bigint, value text, PRIMARY KEY (owner, at))"


def _write_in_time_order(data: Posts, path: Path) -> None:
    random = np.random.default_rng(0)
    owners = [data.names[number] for _ in range(data.per_owner) for number in random.permutation(data.owners)]
    times = [data.base + at * data.step for at in range(data.per_owner) for _ in range(data.owners)]
    pyarrow.csv.write_csv(pa.table({"owner": owners, "at": times, "value": list(map(data.value, owners, times))}), path)


def _cpu_s(server: servers.Postgres) -> float:
    """Return the CPU time so far of the server's processes, and of the clients that have ended."""
    time.sleep(0.1)  # until the server has collected the process of the last connection
    ticks = 0
    for pid in server.parts({})["servers"]:
        ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
    clients = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ticks / os.sysconf("SC_CLK_TCK") + clients.ru_utime + clients.ru_stime


def measure(folder: Path, items: int) -> dict[str, float]:
    """Return microseconds of CPU for an item, at 100 and at 3 items an owner; nothing without PostgreSQL."""
    programs = servers.postgres_programs()
    if programs is None:
        return {}
    server = servers.Postgres(unix=True, settings={"wal_level": "minimal", "max_wal_senders": "0"})
    (folder / "server").mkdir()
    server.start(folder / "server")
    place = [
        f"--host={server.client['host']}",
        f"--port={server.client['port']}",
        f"--username={server.client['user']}",
    ]

    def run(program: str, *arguments: str) -> float:
        before = _cpu_s(server)
        command = [str(programs / program), *place, "--dbname=postgres", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd=folder)
        return _cpu_s(server) - before

    figures: dict[str, float] = {}
    try:
        for per_owner in (100, 3):
            data = Posts("owner-", -(-items // per_owner), 1_700_000_000_000_000, 1_000_000, per_owner, 100)
            _write_in_time_order(data, folder / "in.csv")
            run("psql", "-c", _TABLE)
            cpu_s = {
                "copy_in": run("psql", "-c", r"\copy items FROM 'in.csv' CSV HEADER", "-c", "CHECKPOINT"),
                "copy_out": run("psql", "-c", r"\copy items TO 'out.csv' CSV"),
                "pg_dump": run("pg_dump", "--format=custom", "--compress=0", "--file=dump"),
                "pg_restore": run("pg_restore", "--clean", "--single-transaction", "dump")
                + run("psql", "-c", "CHECKPOINT"),
            }
            run("psql", "-c", "DROP TABLE items")
            figures |= {f"{name}_us_an_item_of_{per_owner}": taken * 1e6 / len(data) for name, taken in cpu_s.items()}
    finally:
        server.stop()
    return figures
