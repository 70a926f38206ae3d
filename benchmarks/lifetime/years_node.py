"""A prefix for the command of a storage node, which gives RocksDB less cache than a configuration may."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from timetier.benchmarks.harness.nodes import _serve
from timetier.cluster.base.support.event_loop import new_event_loop
from timetier.cluster.model.config.model import Config

if __name__ == "__main__":
    name, folder, text = sys.argv[-3:]
    config = Config.from_json(text)
    config = config.model_copy(update={"storage": config.storage.model_copy(update={"engine_cache_mb": 1})})
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_serve(name, Path(folder), config))
