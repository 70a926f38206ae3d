"""Authorization: what a token may do (*pure*).

Rights are checked before the store is accessed, so a refusal reveals nothing about the data.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Hashable, Iterable
from typing import Literal

import msgspec

from ....access.requests.time_limits import TimeLimits, token_limits
from ....errors import Forbidden, InvalidRequest
from ....model.keys import is_internal, owner_bytes, owner_text

Verb = Literal["read", "write", "append", "delete", "list", "issue"] | Literal["consume"]
VERBS: tuple[Verb, ...] = ("read", "write", "delete", "list")  # all rights to data; "write" includes "append"
EVERY_VERB: tuple[Verb, ...] = ("read", "write", "append", "delete", "list", "consume", "issue")
MAX_SUBJECT_CHARACTERS = 255
ALL_TABLES = "*"  # no table has this name
NO_OWNER = (b"",)  # as `owners`, where () stands for all. No timeline has this name.


class Rights(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The stored form of a token. Unknown fields make the token invalid, because they might restrict it.

    - `digest`: the SHA-256 of the token's secret.
    - `owner`: the only owner that the token can access, or b"" for all owners that begin with `prefix`.
    - `created`, `expires`: seconds since 1970. `expires` is None if the token never expires.
    - `max_ahead_s`, `max_behind_s`: how far from now the timestamp of a written item may be, or None for no limit.
    - `signing_key`: signs derived tokens. Empty unless the token may issue them.
    - `first_digest`: `digest` before the first rotation, or b"" if there was none.
    - `old_secrets`: the digest and the end of each secret that a rotation has replaced with a grace.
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
    first_digest: bytes = b""
    old_secrets: tuple[tuple[bytes, float], ...] = ()

    def __repr__(self) -> str:
        return f"<{self.title}>"  # keep the signing key out of logs

    @property
    def title(self) -> str:
        """How error messages refer to the token."""
        return f"token {self.name!r}"

    @property
    def key_scope(self) -> str:
        """The namespace of the token's idempotency keys. It stays the same when the token is renewed or rotated."""
        return self.name

    @property
    def named_owners(self) -> tuple[bytes, ...]:
        """The owners that the token lists explicitly. Empty if it is for a prefix or for all owners."""
        return (self.owner,) if self.owner else ()

    @property
    def account(self) -> Hashable:
        """The key for rate limits and quotas. All tokens that one parent issues to one subject share an account."""
        return self.family

    @property
    def family(self) -> bytes:
        """The key that a stored token shares with all tokens derived from it. A rotation keeps it."""
        return self.first_digest or self.digest

    @property
    def has_all_owners(self) -> bool:
        return not (self.owner or self.prefix)

    def has_table(self, table: str) -> bool:
        return (table in self.tables or ALL_TABLES in self.tables) and not is_internal(table)

    def has_owner(self, owner: bytes) -> bool:
        return owner == self.owner if self.owner else owner.startswith(self.prefix)

    def has_expired(self, now_s: float) -> bool:
        return self.expires is not None and now_s >= self.expires

    def by_secret(self) -> dict[bytes, Rights]:
        """Return what each secret of a stored token may do, by its digest. An old one expires with its grace."""
        old = {digest: msgspec.structs.replace(self, digest=digest, expires=end) for digest, end in self.old_secrets}
        return old | {self.digest: self}

    def require(self, table: str | None, verb: Verb, owners: Iterable[str | bytes] = ()) -> None:
        """Raise Forbidden unless the token allows `verb` on `table` and all `owners`. None skips the table check."""
        if verb not in self.verbs and not (verb == "append" and "write" in self.verbs):
            raise Forbidden(f"{self.title} may not {verb}: it may {', '.join(self.verbs) or 'serve as a link'}")
        if table is not None and not self.has_table(table):
            raise Forbidden(f"{self.title} is not for table {table[:100]!r}")
        if not self.has_all_owners:
            for owner in map(owner_bytes, owners):
                if not self.has_owner(owner):
                    raise self.refusal(f"owner {owner_text(owner)}")

    def time_limits(self, per_second: int, now_us: int) -> TimeLimits:
        """Return the times that the token may give to items, in a table with this unit."""
        bounds, is_derived = (self.max_ahead_s, self.max_behind_s), isinstance(self, DerivedRights)
        return TimeLimits(token_limits(self.title, *bounds, per_second, now_us, is_derived=is_derived))

    def refusal(self, what: str) -> Forbidden:
        """Return the error for a request that names an owner outside the token's scope."""
        named = self.named_owners
        own = f"owner {owner_text(named[0])}" if named else f"owners that begin with {owner_text(self.prefix)}"
        if not (named or self.prefix):
            own = "no owner"
        more = f" and {len(named) - 1} more" if len(named) > 1 else ""
        return Forbidden(f"{self.title} is for {own}{more}, not for {what}")


class LinkedItem(msgspec.Struct, frozen=True, array_like=True):
    """The item of a link, in the timeline of its only table and owner. `content_type` may be ""."""

    timestamp: int
    id: bytes
    content_type: str


class DerivedRights(Rights, frozen=True, kw_only=True):
    """The rights of a token that was issued by a stored *parent* token. `name` and `family` are the parent's.

    - `issued_at`: the version of the parent's revocation log when the token was issued.
    - `owners`: the only owners that the token can access, or () for all owners that begin with `prefix`.
    - `author_field`: a JSON field that must equal `subject` in every value written, or "" for no such check.
    - `max_value_bytes`, `requests_per_s`, `bytes_per_s`: limits below the gateway's own, or None.
    - `link`: set if the token is a link. Its `subject` may then be "".
    - `filename`: of a link's download, or "" for the default.
    """

    subject: str
    issued_at: int
    owners: tuple[bytes, ...] = ()
    author_field: str = ""
    max_value_bytes: int | None = None
    requests_per_s: float | None = None
    bytes_per_s: int | None = None
    link: LinkedItem | None = None
    filename: str = ""

    @property
    def title(self) -> str:
        return f"the token of subject {self.subject!r}"

    @property
    def key_scope(self) -> str:
        return f"{self.name}/{self.subject}"  # unambiguous, because token names have no slash

    @property
    def named_owners(self) -> tuple[bytes, ...]:
        return () if self.owners == NO_OWNER else self.owners

    @property
    def account(self) -> Hashable:
        # Links without a subject are followed by strangers to each other, so each is an account of its own.
        return self.family, self.subject or (self.tables, self.owners, self.link, self.expires)

    @property
    def has_all_owners(self) -> bool:
        return not (self.owners or self.prefix)

    def has_owner(self, owner: bytes) -> bool:
        return owner in self.owners if self.owners else owner.startswith(self.prefix)


def check_subject(subject: str) -> None:
    """Raise InvalidRequest unless this can be a subject."""
    if not 0 < len(subject) <= MAX_SUBJECT_CHARACTERS:
        raise InvalidRequest(f"the subject has {len(subject)} characters: pass 1 to {MAX_SUBJECT_CHARACTERS}")


def check_prefix(prefix: bytes) -> None:
    """Raise InvalidRequest if a new token's prefix ends within a name: `user1` would cover `user12`."""
    last = prefix.decode(errors="replace")[-1:]
    if last and unicodedata.category(last)[0] in "LMN":  # letters, their marks, and digits, of any script
        raise InvalidRequest(
            f"the prefix {owner_text(prefix)} ends in a letter or digit, so it would also cover longer names: end it "
            f"with a separator, as in {owner_text(prefix + b'/')}, or name the owners themselves"
        )
