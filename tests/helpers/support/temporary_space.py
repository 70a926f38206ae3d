"""A lack of room for temporary files."""

from __future__ import annotations

import contextlib
import resource
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock


@contextlib.contextmanager
def little_temporary_space(folder: Path) -> Iterator[None]:
    """Keep temporary files in `folder`, and let the system fail each write beyond 1,000 bytes of a file.

    That holds for all files of this process, so none of its nodes may be running.
    """
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with mock.patch.object(tempfile, "tempdir", str(folder)):
        resource.setrlimit(resource.RLIMIT_FSIZE, (1_000, limits[1]))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
