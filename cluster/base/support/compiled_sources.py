"""The modules that Cython compiles, and the stamp that says which sources a build had. `setup.py` runs this file, too.

A compiled module is plain Python, and the file `.pxd` beside it gives Cython the types. Compile only loops over many
items: the path of a lone call runs with cold CPU caches, and gets slower as machine code.
"""

from __future__ import annotations

from pathlib import Path
from zlib import crc32

COMPILED = (
    "cluster/model/blocks/binary_column",
    "cluster/nodes/cache/pages/labels",
    "cluster/nodes/cache/pages/page",
    "cluster/nodes/cache/pages/page_columns",
    "cluster/access/requests/columns",
    "cluster/nodes/replica/state/loops",
    "cluster/nodes/replica/state/receipts",
    "cluster/nodes/replica/state/timeline",
    "cluster/nodes/replica/state/version_cache",
)
SOURCES = tuple(name + suffix for name in COMPILED for suffix in (".py", ".pxd"))


def stamp_of(root: Path) -> str:
    """Return the text that each module contains if it was built from the sources in this package.

    It covers all sources, since the modules know the layout of each other's objects. Times of files would not do:
    copies and installers change them, and some editors and archives keep them.
    """
    checksum = crc32(b"\0".join((root / name).read_bytes() for name in SOURCES))
    return f"timetier sources {checksum:08x}"
