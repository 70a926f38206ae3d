"""Huge pages for the memory of a node.

A request touches small objects that are spread over hundreds of megabytes. With pages of 4 KiB the processor has to
look most of their addresses up, which costs most in a virtual machine. Linux 6.1 and later replace 512 such pages by
one on request (`MADV_COLLAPSE`); addresses and contents stay the same.

It saves about 6 % of the CPU of large calls (benchmarks/README.md).

Only memory that is in use is collapsed, and in a thread. Huge pages from the first access on (`MADV_HUGEPAGE`) would
waste memory, and make requests wait while the kernel looks for one.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import mmap
import re
import time
from collections.abc import Iterator
from pathlib import Path

from .process_usage import resident_mb
from .task_runner import TaskRunner

SETTINGS = Path("/sys/kernel/mm/transparent_hugepage")
HUGE_BYTES = 2 << 20
CHECK_S = 2.0
GROWTH_MB = 8  # memory is collapsed again after it has grown by this much, or by a 32nd if that is more

_SLICE_S, _REST_S = 0.002, 0.03  # a request that needs the memory which is being copied waits for that
_WITHIN_S = 6 * 3_600.0  # it rests most of the time, and a node may have hundreds of gigabytes
_MADV_COLLAPSE = 25
_PAGES = HUGE_BYTES // mmap.PAGESIZE
_LEAST_IN_USE = _PAGES * 7 // 8  # the others would take memory from then on
_PRIVATE = re.compile(rb"^(\w+)-(\w+) rw-p 0+ 00:00 0 +(?:\[heap\])?$", re.MULTILINE)  # in /proc/self/maps


def are_allowed(settings: Path = SETTINGS) -> bool:
    """Return whether the system has huge pages of this size, and its operator has not turned them off.

    The kernel would collapse pages even then.
    """
    try:
        size, mode = (settings / "hpage_pmd_size").read_text(), (settings / "enabled").read_text()
    except OSError:
        return False
    return size.strip() == str(HUGE_BYTES) and "[never]" not in mode


def keep_in_huge_pages(tasks: TaskRunner) -> None:
    """Start a task that collapses the memory of this process, and again whenever it has grown."""
    collapsed_mb = 0

    async def check() -> float:
        nonlocal collapsed_mb
        now_mb = resident_mb()
        collapsed_mb = min(collapsed_mb, now_mb)
        if now_mb - collapsed_mb >= max(GROWTH_MB, collapsed_mb // 32):
            if are_allowed():  # each time: the files may be unreadable for a moment
                await collapse()
            collapsed_mb = now_mb
        return CHECK_S

    tasks.repeat("huge-pages", check, after_s=CHECK_S, within_s=_WITHIN_S)


async def collapse() -> None:
    """Move the private memory that is in use into huge pages, as far as the kernel has any.

    Other threads may map and unmap memory meanwhile: then a call fails, or collapses what is there by now.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    starts = _in_use(libc)
    while await asyncio.to_thread(_collapse_some, libc, starts):  # noqa: ASYNC110 (it waits for no event)
        await asyncio.sleep(_REST_S)


def _collapse_some(libc: ctypes.CDLL, starts: Iterator[int]) -> bool:
    """Collapse pieces for a moment. Return whether to go on."""
    ends = time.monotonic() + _SLICE_S
    for start in starts:
        has_failed = libc.madvise(ctypes.c_void_p(start), ctypes.c_size_t(HUGE_BYTES), _MADV_COLLAPSE) != 0
        if has_failed and ctypes.get_errno() in (errno.ENOMEM, errno.EBUSY):
            return False  # memory is short or fragmented: further attempts would take as long, and fail too
        if time.monotonic() >= ends:
            return True
    return False


def _in_use(libc: ctypes.CDLL) -> Iterator[int]:
    """Yield the address of each aligned piece of private memory of which nearly all pages are resident."""
    try:
        maps = Path("/proc/self/maps").read_bytes()
    except OSError:  # no file can be opened at the moment
        return
    resident = ctypes.create_string_buffer(_PAGES)  # a byte for each page
    for low, high in _PRIVATE.findall(maps):
        first = -(-int(low, 16) // HUGE_BYTES) * HUGE_BYTES
        for start in range(first, int(high, 16) - HUGE_BYTES + 1, HUGE_BYTES):
            is_mapped = libc.mincore(ctypes.c_void_p(start), ctypes.c_size_t(HUGE_BYTES), resident) == 0
            if is_mapped and resident.raw.count(1) >= _LEAST_IN_USE:
                yield start
