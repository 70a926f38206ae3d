"""Stores the cluster's tokens in an internal timeline. Each item holds the `Rights` and the hash of one token.

Tokens are thus replicated and rebalanced like any other data, and don't depend on the Router. An internal table has no
policy: it does not sink or expire, and cannot be listed or dropped. Backups omit the tokens, so a restore cannot bring
back a revoked token.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from math import inf
from typing import TYPE_CHECKING

import msgspec

from ....access.requests.records import Scan
from ....access.requests.spans import TimelineSpan
from ....errors import InvalidRequest, TooLarge
from ....infra.scripting.drive import drive
from ....model.keys import owner_bytes, table_bytes
from ....model.timelines.internal import INTERNAL_TABLE, Internal
from ....model.timelines.packed_items import Item
from ....model.timelines.times import MICROSECONDS
from ...client import arguments
from .async_update import update
from .revocations import Revocations
from .rights import ALL_TABLES, Rights, check_prefix, check_subject
from .subject_rates import SubjectRates

if TYPE_CHECKING:
    from ...client.store import AsyncStore

MAX_TOKENS = 10_000  # each gateway has all of them in memory
MAX_TABLES = 32  # per token
MAX_OLD_SECRETS = 10  # per token
TOKEN = re.compile(r"tt_[A-Za-z0-9_-]{43}")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@:-]{0,63}")
_TABLE, _OWNER = INTERNAL_TABLE, Internal.TOKENS.owner
_PAGE = 1_000


def digest_of(token: str) -> bytes:
    """Return the hash of a token. A token has 256 random bits, so it needs neither a salt nor key stretching."""
    return hashlib.sha256(token.encode()).digest()


async def create_token(store: AsyncStore, rights: Rights) -> str:
    """Store a new token with these rights and return it. It also removes the tokens that have expired.

    Raises InvalidRequest, also if the name is taken, TooLarge, and the errors of a write.
    """
    _check(store, rights)
    token = _new_secret()
    key = secrets.token_bytes(32) if "issue" in rights.verbs else b""
    stored = msgspec.structs.replace(rights, digest=digest_of(token), created=time.time(), signing_key=key)
    value = msgspec.json.encode(stored)

    async def attempt() -> None:
        version, items = await _read_all(store)
        expired = [item for item in items if (one := _decoded(item)) and one.has_expired(stored.created)]
        names = {item.id for item in items} - {item.id for item in expired}
        if rights.name.encode() in names:
            raise InvalidRequest(f"there is a token {rights.name!r} already: choose another name, or revoke it first")
        if len(names) >= MAX_TOKENS:
            raise TooLarge(f"there are {MAX_TOKENS} tokens, which is the limit: revoke some", limit=MAX_TOKENS)
        buckets = store.view.routing.topology.buckets
        if expired:
            for parent in map(_decoded, expired):
                if parent is not None and parent.signing_key:
                    await _remove_subjects(store, parent)
            keys = [(_OWNER, 0, item.id) for item in expired]
            (request,) = arguments.delete_requests(_TABLE, buckets, keys).conditional(version)
            version = await store.write_one(request)
        put = arguments.put_request(_TABLE, buckets, (_OWNER, 0, value, rights.name), version, MICROSECONDS)
        await store.write_one(put)

    await update(store.view, attempt)
    return token


async def rotate_token(
    store: AsyncStore, name: str, grace_s: float, expires: float | None = None
) -> tuple[Rights, str]:
    """Give a token a new secret. Return the token as it is stored now, and the secret.

    All earlier secrets end within `grace_s`. `expires`: the token's new end, if it is to change. Raises InvalidRequest
    if there is no such token or it has expired, ConfigError, TooLarge, and the errors of a write.
    """
    token = _new_secret()

    async def attempt() -> Rights:
        version, item = await _find(store, name)
        rotated = _rotated(_decoded(item), name, digest_of(token), grace_s, expires)
        row = _OWNER, 0, msgspec.json.encode(rotated), name
        # Conditional, or it could bring back a token that is revoked meanwhile.
        await store.write_one(arguments.put_request(_TABLE, store.buckets, row, version, MICROSECONDS))
        return rotated

    return await update(store.view, attempt), token


async def revoke_token(store: AsyncStore, name: str) -> None:
    """Remove the token of this name. Raises InvalidRequest if there is none, and the errors of a write."""
    _, item = await _find(store, name)
    rights = _decoded(item)
    buckets = store.view.routing.topology.buckets
    if rights is not None and rights.signing_key:
        # Expire the token first. If this call is interrupted, the token is already refused, and the next `create_token`
        # removes its revocation log.
        ended = msgspec.json.encode(msgspec.structs.replace(rights, expires=0.0, old_secrets=()))
        await store.write_one(arguments.put_request(_TABLE, buckets, (_OWNER, 0, ended, name), None, MICROSECONDS))
        await _remove_subjects(store, rights)
    await store.write_one(arguments.delete_request(_TABLE, buckets, (_OWNER, 0, name), None, MICROSECONDS))


async def revoke_subject(store: AsyncStore, name: str, subject: str) -> None:
    """Revoke the tokens that the token `name` has issued to a subject. Raises the same errors as `revoke_token`."""
    check_subject(subject)
    _, item = await _find(store, name)
    parent = _decoded(item)
    if parent is None or not parent.signing_key:
        raise InvalidRequest(f"token {name!r} has no subjects: it was created without --issue")
    revocations = Revocations(store, parent.family)
    await revocations.catch_up()
    await revocations.revoke(subject)


async def read_tokens(store: AsyncStore) -> tuple[int, list[Rights]]:
    """Return the timeline's version and all tokens, sorted by name. Raises Unavailable.

    The tokens are at least as recent as the version.
    """
    version, items = await _read_all(store)
    return version, [rights for rights in map(_decoded, reversed(items)) if rights]


async def read_version(store: AsyncStore) -> int:
    """Return the version of the timeline. Raises Unavailable."""
    scan = _scan(store, 1)
    await drive(scan.next_page(), store.transport)
    return scan.version


def _new_secret() -> str:
    return "tt_" + secrets.token_urlsafe(32)


def _rotated(rights: Rights | None, name: str, digest: bytes, grace_s: float, expires: float | None) -> Rights:
    if rights is None:
        raise InvalidRequest(f"token {name!r} was created by a later release: rotate it with that release")
    now_s = time.time()
    if rights.has_expired(now_s):
        raise InvalidRequest(f"token {name!r} has expired: create it again")
    expires = rights.expires if expires is None else expires
    # Secrets from earlier rotations stay too: applications still use one of them if the last new secret was lost.
    ends = {old: min(now_s + grace_s, one.expires or inf, expires or inf) for old, one in rights.by_secret().items()}
    old_secrets = tuple((old, end) for old, end in ends.items() if end > now_s)
    if len(old_secrets) > MAX_OLD_SECRETS:
        raise TooLarge(
            f"token {name!r} has {MAX_OLD_SECRETS} old secrets in their grace, which is the limit: wait until one "
            "ends, or end them all with `--grace 0s`",
            limit=MAX_OLD_SECRETS,
        )
    return msgspec.structs.replace(
        rights, digest=digest, first_digest=rights.family, old_secrets=old_secrets, expires=expires
    )


async def _find(store: AsyncStore, name: str) -> tuple[int, Item]:
    """Return the timeline's version, and the item of a token, which is at least as recent."""
    _check_name(name)
    version, items = await _read_all(store)
    for item in items:
        if item.id == name.encode():
            return version, item
    raise InvalidRequest(f"there is no token {name!r}: `timetier token list` shows those that exist")


def _check_name(name: str) -> None:
    if name.startswith("ttd_") and not _NAME.fullmatch(name):
        raise InvalidRequest("that is a derived token: pass the name of its parent, and --subject")
    if TOKEN.search(name):
        raise InvalidRequest("that is a token: pass its name, which `timetier token list` shows")
    if not _NAME.fullmatch(name):
        raise InvalidRequest(f"name={name!r}: use 1 to 64 of A-Z a-z 0-9 _ . @ : - and begin with a letter or digit")


def _check(store: AsyncStore, rights: Rights) -> None:
    _check_name(rights.name)
    if not rights.has_all_owners:
        owner_bytes(rights.owner or rights.prefix)
    check_prefix(rights.prefix)
    if "consume" in rights.verbs and not (rights.has_all_owners and "read" in rights.verbs):
        raise InvalidRequest("a token that may consume must be for all owners, and may read: a group gets them all")
    if len(rights.tables) > MAX_TABLES:
        raise TooLarge(f"a token is for at most {MAX_TABLES} tables, or for all: '{ALL_TABLES}'", limit=MAX_TABLES)
    for table in rights.tables:
        if table != ALL_TABLES:
            table_bytes(table)
            store.view.routing.policy(table)


def _decoded(item: Item) -> Rights | None:
    """Decode a stored token. Return None if a later release wrote it in a form that this release cannot interpret."""
    try:
        return msgspec.json.decode(item.value, type=Rights)
    except msgspec.DecodeError:
        return None


async def _read_all(store: AsyncStore) -> tuple[int, list[Item]]:
    scan = _scan(store, _PAGE)
    items = await drive(scan.all_items(), store.transport)
    return scan.version, items


def _scan(store: AsyncStore, page_items: int) -> Scan:
    """It reads directly, bypassing the store's request queues (batchers), which are long on a busy gateway."""
    return Scan(store.view, TimelineSpan(tokens_timeline(store.buckets), b"", b""), page_items, own=True)


async def _remove_subjects(store: AsyncStore, parent: Rights) -> None:
    await Revocations(store, parent.family).remove_all()
    await SubjectRates(store, parent.family).remove_all()


def tokens_timeline(buckets: int) -> bytes:
    """Return the key of the timeline with all stored tokens."""
    return Internal.TOKENS.timeline(buckets)
