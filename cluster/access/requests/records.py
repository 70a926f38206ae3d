"""The loops over stored records: `update` repeats a conditional write, `Scan` reads page by page. *Pure* (scripts)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ...errors import Unavailable, VersionConflict
from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.keys import decode_token
from ...model.timelines.packed_items import Item
from .pages import Page, to_pages
from .read_requests import ReadQueries
from .single_calls import read_stored_pages
from .spans import TimelineSpan, read_span

T = TypeVar("T")

UPDATE_TIMEOUT_S = 60.0  # for callers that have none of their own, such as commands and jobs


def update(
    view: View,
    attempt: Callable[[], Script[T]],
    timeout_s: float = UPDATE_TIMEOUT_S,
    *,
    repeat_on: tuple[type[Exception], ...] = (VersionConflict,),
) -> Script[T]:
    """Compare and swap: repeat an `attempt`, which reads and then writes on condition, until it has no conflict.

    A write that ends in VersionConflict was not applied and never will be, however often it was sent: its request id
    would have got the first answer. So an attempt meets only those of its own writes that came before the conflict.
    OutcomeUnknown is passed on like any other error, since a further attempt might apply the change twice.

    Raises Unavailable if conflicts last for `timeout_s`. That counts from the first one, so a slow attempt is repeated.
    """
    conflicts = Conflicts(view, timeout_s)
    while True:
        try:
            return (yield from attempt())
        except repeat_on as conflict:
            pause_s = conflicts.pause_after(conflict)
        yield Sleep(pause_s)


class Conflicts:
    """The conflicts of one update: its pauses, and its time-out."""

    def __init__(self, view: View, timeout_s: float) -> None:
        self._view, self._timeout_s = view, timeout_s
        self._count, self._deadline = 0, 0.0

    def pause_after(self, conflict: Exception) -> float:
        """Return the seconds until the next attempt. Raises Unavailable at the time-out."""
        if not self._count:
            self._deadline = self._view.now() + self._timeout_s
        elif self._view.now() >= self._deadline:
            message = f"no update has succeeded in {self._timeout_s:g} s: stop other writers, or try again. {conflict}"
            raise Unavailable(message.strip(), retry_after_s=self._view.settings.back_off_max_s) from conflict
        self._count += 1
        return self._view.back_off_s(self._count)


class Scan:
    """Reads a span a page at a time, since its items may not fit in memory together. Raises the errors of reads.

    `rest`: what is yet to be read. `version`: that of the first page, so all items are at least as recent.
    `own`: the reads don't count as an application's. That takes a whole timeline, newest first.
    """

    def __init__(
        self, view: View, span: TimelineSpan, page_items: int = 1_000, timeout_s: float = 0.0, *, own: bool = False
    ) -> None:
        """`timeout_s`: of each page; by default the view's."""
        assert not (own and (span.after or span.oldest))
        self.rest, self.version = span, -1
        self._view, self._page_items, self._own = view, page_items, own
        self._timeout_s = timeout_s or view.settings.timeout_s
        self._has_ended = False

    def next_page(self) -> Script[Page | None]:
        """Return the next page, None after the last. Behind many deleted items a page may be empty."""
        if self._has_ended:
            return None
        if self._own:
            queries = ReadQueries([self.rest.timeline], [self.rest.before], [self._page_items])
            (page,) = to_pages((yield from read_stored_pages(self._view, queries, self._timeout_s)))
        else:
            page = yield from read_span(self._view, self.rest, self._page_items, self._timeout_s)
        if self.version < 0:
            self.version = page.version
        if page.next is None:
            self._has_ended = True
        else:
            self.rest = self.rest.beyond(decode_token(page.next) + (b"\x00" if self.rest.oldest else b""))
        return page

    def all_items(self) -> Script[list[Item]]:
        """Return the items of all further pages, of a span that is known to be short."""
        items: list[Item] = []
        while page := (yield from self.next_page()):
            items += page.items
        return items
