"""`Rights`: what one token may do (*pure*). It is asked before the store, so a refusal says nothing of the data."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Literal

import msgspec

from ...errors import Forbidden, InvalidRequest
from ...keys import is_internal, owner_bytes, owner_text
from ...support.formatting import duration, instant

Verb = Literal["read", "write", "append", "delete", "list", "issue"]
VERBS: tuple[Verb, ...] = ("read", "write", "delete", "list")  # all rights to data: to write includes to append
MAX_SUBJECT_CHARACTERS = 255
ALL_TABLES = "*"  # no table has this name


class Rights(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A token as it is stored. A release that does not know a field refuses the token: the field may restrict it.

    `digest`: the token's SHA-256. `owner`: its only owner, or b"" for all that begin with `prefix`.
    `created`, `expires`: seconds since 1970; None for never.
    `max_ahead_s`, `max_behind_s`: how far from now the time of an item that it writes may be; None for any.
    `signing_key`: of the tokens that it issues, if it may.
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
    signing_key: bytes = b""

    def __repr__(self) -> str:
        return f"<{self.title}>"  # never the key

    @property
    def title(self) -> str:
        """What messages call it."""
        return f"token {self.name!r}"

    @property
    def key_scope(self) -> str:
        """The scope of its idempotency keys, which outlasts a renewal."""
        return self.name

    @property
    def named_owners(self) -> tuple[bytes, ...]:
        """Its owners, unless it is for all or for a prefix."""
        return (self.owner,) if self.owner else ()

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
        if verb not in self.verbs and not (verb == "append" and "write" in self.verbs):
            raise Forbidden(f"{self.title} may not {verb}: it may {', '.join(self.verbs)}")
        if table is not None and not self.has_table(table):
            raise Forbidden(f"{self.title} is not for table {table[:100]!r}")
        if not self.has_all_owners:
            for owner in map(owner_bytes, owners):
                if not self.has_owner(owner):
                    raise self.refusal(f"owner {owner_text(owner)}")

    def require_time(self, timestamp: int, per_second: int, now_s: float) -> None:
        """Raise Forbidden unless the token may write an item with this timestamp."""
        ahead_s = (timestamp - int(now_s * per_second)) / per_second
        if self.max_ahead_s is not None and ahead_s > self.max_ahead_s:
            bound = f"{duration(self.max_ahead_s)} in the future (its {self._setting('ahead')})"
        elif self.max_behind_s is not None and -ahead_s > self.max_behind_s:
            bound = f"{duration(self.max_behind_s)} in the past (its {self._setting('behind')})"
        else:
            return
        raise Forbidden(
            f"{self.title} may not write more than {bound}: timestamp={timestamp} is "
            f"{instant(timestamp * 1_000_000 // per_second)}, and the gateway's clock shows {instant(int(now_s * 1e6))}"
        )

    def refusal(self, what: str) -> Forbidden:
        """Return the error for a call that reaches beyond the token's owners."""
        named = self.named_owners
        own = f"owner {owner_text(named[0])}" if named else f"owners that begin with {owner_text(self.prefix)}"
        more = f" and {len(named) - 1} more" if len(named) > 1 else ""
        return Forbidden(f"{self.title} is for {own}{more}, not for {what}")

    def _setting(self, bound: str) -> str:
        return f"--max-{bound}"


class DerivedRights(Rights, frozen=True, kw_only=True):
    """A token that a stored one, its parent, has issued. `name` and `digest` are the parent's.

    `issued_at`: the version of the parent's revocations. `owners`: its only ones, or () for all with the `prefix`.
    `author_field`: the field that has to be the `subject` in each value that it writes; "" for none.
    """

    subject: str
    issued_at: int
    owners: tuple[bytes, ...] = ()
    author_field: str = ""

    @property
    def title(self) -> str:
        return f"the token of subject {self.subject!r}"

    @property
    def key_scope(self) -> str:
        return f"{self.name}/{self.subject}"  # no name has a slash

    @property
    def named_owners(self) -> tuple[bytes, ...]:
        return self.owners

    @property
    def account(self) -> Hashable:
        return self.digest, self.subject

    @property
    def has_all_owners(self) -> bool:
        return not (self.owners or self.prefix)

    def has_owner(self, owner: bytes) -> bool:
        return owner in self.owners if self.owners else owner.startswith(self.prefix)

    def _setting(self, bound: str) -> str:
        return f"max_{bound}_s"


def check_subject(subject: str) -> None:
    """Raise InvalidRequest unless this can be a subject."""
    if not 0 < len(subject) <= MAX_SUBJECT_CHARACTERS:
        raise InvalidRequest(f"the subject has {len(subject)} characters: pass 1 to {MAX_SUBJECT_CHARACTERS}")
