"""A checkpoint of an open RocksDB, and the check of a copy of it.

RocksDB's own checkpoint holds the GIL while it flushes and links each file, which would stop the node. This one needs
only the file system, so a thread can make it. Tables never change, a manifest only grows, and a table is removed only
after the manifest says so. So if the manifest is the same before and after all tables were linked, the links include
all that it names. RocksDB removes the others when it opens the copy.

The write-ahead log is left out. Tables hold whole batches, in order, so the copy is the database as of its last flush.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections import deque
from collections.abc import Generator
from itertools import islice
from pathlib import Path
from typing import cast

from rocksdict import Rdict, ReadOptions

from ....errors import Corrupt
from .engine_folder import with_real_paths

FILE_NAME = re.compile(r"[0-9]+\.sst|MANIFEST-[0-9]+|CURRENT")
_ROUNDS = 100  # each links only the tables that are new
_KEYS_AT_ONCE = 100  # each may have a value of 1 MiB


def link_checkpoint(source: Path, target: Path) -> dict[str, int]:
    """Make the folder `target`, with hard links. Return how many bytes of each file count. Raises OSError."""
    target.mkdir(mode=0o700)
    linked: set[str] = set()
    for _ in range(_ROUNDS):
        with contextlib.suppress(FileNotFoundError):  # RocksDB has removed a file meanwhile
            manifest, size = manifest_of(source)
            names = {manifest, *(name for name in os.listdir(source) if name.endswith(".sst"))}  # noqa: PTH208
            for name in names - linked:
                os.link(source / name, target / name)
                linked.add(name)
            if manifest_of(source) == (manifest, size):
                break
    else:
        raise OSError(errno.EAGAIN, "the files of its database keep changing")
    for name in linked - names:
        (target / name).unlink()
    (target / "CURRENT").write_text(f"{manifest}\n")
    sizes = {name: (target / name).stat().st_size for name in (*names, "CURRENT")} | {manifest: size}
    return {name: size for name, size in sizes.items() if size and FILE_NAME.fullmatch(name)}


def manifest_of(folder: Path) -> tuple[str, int]:
    """Return the name and the size of a database's manifest. Raises OSError."""
    name = (folder / "CURRENT").read_text(errors="replace").strip()
    if not FILE_NAME.fullmatch(name):
        raise OSError(errno.EIO, "the file CURRENT of its database is damaged")
    return name, (folder / name).stat().st_size


def read_all_blocks(database: Rdict) -> Generator[float, None, None]:
    """Read all rows, which checks the sums of their blocks. Yields the share that is done. Raises Corrupt."""
    left = sorted(((file["end_key"], file["size"]) for file in database.live_files()), reverse=True)
    done, total = 0, sum(size for _, size in left)
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks the argument
    keys, last = database.keys(read_opt=options), b""
    while some := deque(islice(keys, _KEYS_AT_ONCE), maxlen=1):  # a loop that runs in C
        last = cast(bytes, some[0])
        while left and left[-1][0] <= last:
            done += left.pop()[1]
        yield done / max(1, total)
    rest = database.iter(options)  # `keys` ends silently at a damaged block
    rest.seek(last)
    if last and rest.valid():
        rest.next()
    try:
        rest.status()
        if rest.valid():
            raise Corrupt("a scan has ended early")
    except Exception as error:  # rocksdict raises plain Exception
        raise Corrupt(with_real_paths(f"a file is damaged: {error}")) from None
    finally:
        del keys, rest  # or the traceback would keep the files open
