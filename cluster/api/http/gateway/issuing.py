"""The handlers that issue derived tokens and revoke their subjects. Their docstrings appear in the OpenAPI document."""

from __future__ import annotations

import time
from typing import Any

from msgspec import UNSET

from ....errors import InvalidRequest
from ....model.keys import owner_bytes, owner_text, table_bytes
from ..schema import types
from ..schema.names import joined
from .derived_tokens import sign
from .requests import Request
from .rights import ALL_TABLES, NO_OWNER, DerivedRights, Rights, check_prefix, check_subject


async def issue_token(request: Request) -> types.IssuedToken:
    """Issue a short-lived token for an end user.

    It cannot exceed your token's rights or lifetime.
    """
    parent = request.rights
    asked: types.IssueBody = request.body
    check_subject(asked.subject)
    if (asked.author_field or "").endswith("\n"):  # the `$` in the field's pattern accepts a trailing newline
        raise InvalidRequest("`author_field` ends with a line break")
    if asked.tables is UNSET and (len(parent.tables) > 1 or ALL_TABLES in parent.tables):
        raise InvalidRequest(
            f"pass `tables`: your token is for several ({', '.join(parent.tables)}), and the new one would reach its "
            "owners in each of them"
        )
    tables = parent.tables if asked.tables is UNSET else tuple(dict.fromkeys(asked.tables))
    verbs = tuple(dict.fromkeys(asked.verbs))
    for table in tables:
        if table != ALL_TABLES:
            table_bytes(table)
        for verb in verbs:
            parent.require(table, verb)
    owners, prefix = _owners_within(parent, asked)
    rights = await derive(
        request,
        asked,
        subject=asked.subject,
        tables=tables,
        verbs=verbs,
        owners=owners,
        prefix=prefix,
        max_ahead_s=_strictest(asked.max_ahead_s, parent.max_ahead_s),
        max_behind_s=_strictest(asked.max_behind_s, parent.max_behind_s),
        author_field=asked.author_field or "",
        max_value_bytes=asked.max_value_bytes or None,
    )
    assert rights.expires is not None
    token = sign(rights, parent)
    await request.token_cache.record_rates(parent, rights)
    return types.IssuedToken(token, rights.expires)


async def derive(request: Request, asked: types.IssueBody | types.LinkBody, **fields: Any) -> DerivedRights:
    """Return rights with these `fields`, and with the lifetime and the rates that were asked for."""
    parent = request.rights
    issued_at = await request.token_cache.revocations_of(parent).read_version()
    return DerivedRights(
        name=parent.name,
        issued_at=issued_at,
        expires=_strictest(time.time() + asked.expires_in_s, parent.expires),
        requests_per_s=asked.requests_per_s or None,
        bytes_per_s=asked.bytes_per_s or None,
        **fields,
    )


async def revoke_subject(request: Request) -> types.RevokedSubject:
    """Revoke all tokens that your token has issued to a subject (an end user).

    It takes effect within 5 seconds. Later tokens are valid.
    """
    subject = request.body.subject
    check_subject(subject)
    await request.token_cache.refresh_revocations(request.rights)
    await request.token_cache.revocations_of(request.rights).revoke(subject, request.key)
    return types.RevokedSubject(subject)


def _owners_within(parent: Rights, asked: types.IssueBody) -> tuple[tuple[bytes, ...], bytes]:
    """Return the owners and the prefix for a new token. A missing or empty field must never grant all owners."""
    has_prefix = asked.prefix is not UNSET or asked.prefix_base64 is not UNSET
    if (asked.owners is not UNSET) + has_prefix + asked.all_owners != 1:
        raise InvalidRequest("pass exactly one of `owners`, `prefix` and `all_owners`")
    if asked.all_owners:
        return parent.named_owners, parent.prefix
    if asked.owners is not UNSET:
        owners = tuple(dict.fromkeys(owner_bytes(joined("owner", one.owner, one.owner_base64)) for one in asked.owners))
        parent.require(None, "issue", owners)
        return owners or NO_OWNER, b""
    prefix = joined("prefix", asked.prefix, asked.prefix_base64)
    if not prefix:
        raise InvalidRequest("`prefix` is empty: for all owners pass `all_owners`")
    if parent.owner or not parent.has_owner(owner_bytes(prefix)):
        raise parent.refusal(f"those that begin with {owner_text(prefix)}")
    if prefix != parent.prefix:  # that of a parent from before 0.9 may end in any way
        check_prefix(prefix)
    return (), prefix


def _strictest(*bounds: float | None) -> float | None:
    return min((bound for bound in bounds if bound is not None), default=None)
