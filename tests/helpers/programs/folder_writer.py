"""Opens, writes to and closes a local folder until it is killed, and logs each call: `folder_writer.py FOLDER LOG`."""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
from pathlib import Path
from random import Random

import timetier


def write_forever(folder: str, log: Path) -> None:
    file, numbers = os.open(log, os.O_WRONLY | os.O_CREAT), itertools.count()
    random = Random(log.name)

    def record(*event: object) -> None:
        os.write(file, json.dumps([time.monotonic(), *event]).encode() + b"\n")

    while True:
        with timetier.local(folder, config={"buckets": 64, "client": {"timeout_s": 120}}) as store:
            table = store.table("t", values="text")
            for _ in range(random.randint(1, 30)):
                value = f"{log.name}-{next(numbers)}"
                record("begin", value, 0)
                record("written", value, table.append("a", value).version)
                page = table.timeline("a", limit=1)
                record("read", page.items[0].value, page.version)


if __name__ == "__main__":
    write_forever(sys.argv[1], Path(sys.argv[2]))
