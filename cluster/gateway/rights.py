"""`Rights`: what one token may do (*pure*). It is asked before the store, so a refusal says nothing of the data."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Literal

import msgspec

from ..errors import Forbidden
from ..keys import is_internal, owner_bytes, owner_text
from ..support.formatting import duration, instant

Verb = Literal["read", "write", "delete", "list"]
VERBS: tuple[Verb, ...] = ("read", "write", "delete", "list")
ALL_TABLES = "*"  # no table has this name


class Rights(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A token as it is stored. A release that does not know a field refuses the token: the field may restrict it.

    `digest`: the token's SHA-256. `owner`: its only owner, or b"" for all that begin with `prefix`.
    `created`, `expires`: seconds since 1970; None for never.
    `max_ahead_s`, `max_behind_s`: how far from now the time of an item that it writes may be; None for any.
    """

    name: str
    tables: tuple[str, ...]
    verbs: tuple[Verb, ...]
    owner: bytes = b""
    prefix: bytes = b""
    expires: float | None = None
    created: float = 0.0
    digest: bytes = b""
    max_ahead_s: float | None = None
    max_behind_s: float | None = None

    @property
    def account(self) -> Hashable:
        """What rates and shares are counted by. All tokens that one parent has issued to one subject have the same."""
        return self.digest

    @property
    def family(self) -> bytes:
        """What a stored token has in common with all that it has issued."""
        return self.digest

    @property
    def has_all_owners(self) -> bool:
        return not (self.owner or self.prefix)

    def has_table(self, table: str) -> bool:
        return (table in self.tables or ALL_TABLES in self.tables) and not is_internal(table)

    def has_owner(self, owner: bytes) -> bool:
        return owner == self.owner if self.owner else owner.startswith(self.prefix)

    def has_expired(self, now_s: float) -> bool:
        return self.expires is not None and now_s >= self.expires

    def require(self, table: str | None, verb: Verb, owners: Iterable[str | bytes] = ()) -> None:
        """Raise Forbidden unless the token has the verb, the table (None: the call names none), and all `owners`."""
        if verb not in self.verbs:
            raise Forbidden(f"token {self.name!r} may not {verb}: it may {', '.join(self.verbs)}")
        if table is not None and not self.has_table(table):
            raise Forbidden(f"token {self.name!r} is not for table {table[:100]!r}")
        if not self.has_all_owners:
            for owner in map(owner_bytes, owners):
                if not self.has_owner(owner):
                    raise self.refusal(f"owner {owner_text(owner)}")

    def require_time(self, timestamp: int, per_second: int, now_s: float) -> None:
        """Raise Forbidden unless the token may write an item with this timestamp."""
        ahead_s = (timestamp - int(now_s * per_second)) / per_second
        if self.max_ahead_s is not None and ahead_s > self.max_ahead_s:
            bound = f"{duration(self.max_ahead_s)} in the future (its --max-ahead)"
        elif self.max_behind_s is not None and -ahead_s > self.max_behind_s:
            bound = f"{duration(self.max_behind_s)} in the past (its --max-behind)"
        else:
            return
        raise Forbidden(
            f"token {self.name!r} may not write more than {bound}: timestamp={timestamp} is "
            f"{instant(timestamp * 1_000_000 // per_second)}, and the gateway's clock shows {instant(int(now_s * 1e6))}"
        )

    def refusal(self, what: str) -> Forbidden:
        """Return the error for a call that reaches beyond the token's owners."""
        own = f"owner {owner_text(self.owner)}" if self.owner else f"owners that begin with {owner_text(self.prefix)}"
        return Forbidden(f"token {self.name!r} is for {own}, not for {what}")
