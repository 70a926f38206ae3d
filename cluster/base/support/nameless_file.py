"""A file that gets its name only when it is complete, so a process that is killed leaves no part of it. It blocks."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from .durable_file import make_folder_durably
from .system_calls import open_unnamed

_DESCRIPTORS = "/proc/self/fd"


def open_nameless(folder: Path) -> BinaryIO | None:
    """Create a file that only its owner may read. None if that fails: it takes Linux, and not all file systems can."""
    if sys.platform == "linux" and Path(_DESCRIPTORS).is_dir():
        with suppress(OSError):
            if not folder.is_dir():
                make_folder_durably(folder)
            return os.fdopen(open_unnamed(str(folder)), "r+b")
    return None


def give_name(file: BinaryIO, path: Path) -> None:
    """Link such a file into its folder. It replaces no other. Raises OSError."""
    descriptors = os.open(_DESCRIPTORS, os.O_RDONLY)
    try:
        os.link(str(file.fileno()), path, src_dir_fd=descriptors)  # only with a folder does Python follow the link
    finally:
        os.close(descriptors)
