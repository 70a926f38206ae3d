"""The whole API, checked against the model after each step."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from timetier.cluster.errors import InvalidRequest, TooLarge

from .batches import Batches
from .cluster import Shape
from .consumers import Consumers
from .keys import Keys
from .reads import Reads
from .rows import Rows
from .tokens import Tokens
from .watches import Watches


class Checked(Batches, Consumers, Keys, Reads, Rows, Tokens, Watches):
    """All steps."""

    def refused(self, table: str, method: str, **arguments: Any) -> None:
        """Make a call with a bad argument: it is refused before anything is sent."""
        handle = self.store.table(table)
        self.wait()  # for messages of earlier calls
        self.cluster.steps.clear()
        with pytest.raises((InvalidRequest, TooLarge)):
            result = getattr(handle, method)(**arguments)
            if method == "iterate":
                next(result)
        assert not self.cluster.steps["messages"]

    def changes(self, table: str, cursor: str | None, owners: list[str]) -> str:
        """Follow a table to its end, and return the cursor. These `owners` must be told, with their versions."""
        told: dict[str | bytes, int] = {}
        while True:
            page = self.store.table(table).changes(cursor)
            told |= {owner: max(version, told.get(owner, 0)) for owner, version in page.changed}
            cursor = page.cursor
            if not page.more:
                break
        assert told.keys() >= set(owners)
        assert told == {owner: self.model.timeline(table, owner).version for owner in told}
        return cursor

    def work_after_days(self, table: str, part: str) -> None:
        """Write under the keys of some work, and fail at it. Days later these keys, and no others, must be known."""
        known = len(self.keyed)
        with self.store.table(table).consume("g", concurrency=3, drain=True, timeout_s=30) as consumer:
            works = consumer.take_many()
            keys = [work.key(change, part) for work in works for change in work.changes[-1:]]
            for work in works:
                work.retry()
        self.wait()  # or late messages would count towards the cost of the next call
        for key in keys[:1]:
            self.write_in_attempts(key)
        for key in keys:
            self.with_key(key, "put", "plain", "effects", 0, b"once")
        held = self.keyed[known:]
        self.pass_days(2)
        self.wait()
        assert [call.make() for call in held] == [call.answer for call in held]
        self.consume(table)

    def drop_table(self, table: str) -> None:
        super().drop_table(table)
        self._forget_groups(table)

    def close(self) -> None:
        """Close the store, and go on with a new client."""
        table = self.store.table("plain")
        self._disconnect()
        with pytest.raises(InvalidRequest, match="closed"):
            table.put("a", 0, b"")
        self._connect()

    def finish(self) -> None:
        """Check everything once more, when the nodes have finished their maintenance."""
        for number in range(len(self.keyed)):
            self.repeat(number)
        self.compare_replicas()
        self.follow()
        self.read_all()

    @contextmanager
    def watching_logs(self) -> Iterator[None]:
        """Fail if a node logs an error. That comes before any other failure, which it may have caused."""
        try:
            yield
        finally:
            self._check_logs()


@contextmanager
def checked(shape: Shape | None = None, *, over_http: bool = False) -> Iterator[Checked]:
    """Run a cluster for some steps."""
    shape = shape or Shape()
    session = Checked(shape._replace(over_http=over_http or shape.over_http))
    try:
        with session.watching_logs():
            yield session
            session.finish()
    finally:
        session._end()
