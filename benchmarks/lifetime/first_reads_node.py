"""A prefix for the command of a cold node: SHARE. It acts as if the kernel's cache lacked this share of the blocks."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from timetier.benchmarks.harness.nodes import _serve
from timetier.cluster.base.support import cached_reads
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.model.config.model import Config

_SPREAD = 0.618034  # its multiples fill the range from 0 to 1 evenly

if __name__ == "__main__":
    share, read_at_once = float(sys.argv[1]), cached_reads.read_at_once

    def read_some(descriptor: int, buffer: memoryview, offset: int) -> int:
        return -1 if offset // 8 * _SPREAD % 1 < share else read_at_once(descriptor, buffer, offset)

    cached_reads.read_at_once = read_some
    name, folder, text = sys.argv[-3:]
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_serve(name, Path(folder), Config.from_json(text)))
