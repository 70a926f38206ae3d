"""Signs and verifies derived tokens, which a stored *parent* token issues to end users (*pure*).

A derived token is a JSON Web Signature (HS256) of its rights, made with the parent's key. The payload is MessagePack,
because owners can be any bytes and the token has to fit into a URL.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import jwt
import msgspec

from ....errors import TooLarge
from .rights import DerivedRights, Rights

MAX_CHARACTERS = 4_096  # half of nginx's limit for a header or a URL
_PREFIX = "ttd_"
_FORMAT = 1
_SHAPE = re.compile(_PREFIX + r"[\w-]{1,200}\.[\w-]+\.[\w-]{43}", re.ASCII)
_ALGORITHM = "HS256"
_jws = jwt.PyJWS([_ALGORITHM])


def looks_derived(token: str) -> bool:
    return len(token) <= MAX_CHARACTERS and _SHAPE.fullmatch(token) is not None


def sign(rights: DerivedRights, parent: Rights) -> str:
    """Return a token with these rights. Raises TooLarge."""
    payload = msgspec.msgpack.encode((_FORMAT, rights))
    token = _PREFIX + _jws.encode(payload, _key(parent), _ALGORITHM, {"kid": parent.name, "typ": None})
    if len(token) > MAX_CHARACTERS:
        raise TooLarge(
            f"the token would have {len(token)} characters, and the limit is {MAX_CHARACTERS}: name fewer owners or "
            "tables, or a prefix",
            limit=MAX_CHARACTERS,
        )
    return token


def verify(token: str, parents: Mapping[str, Rights]) -> DerivedRights | None:
    """Return the rights of a token, or None unless one of `parents` (keyed by name) signed it.

    The caller must still check for expiry and revocation.
    """
    text = token.removeprefix(_PREFIX)
    try:
        parent = parents.get(_jws.get_unverified_header(text).get("kid", ""))
        if parent is None:
            return None
        payload = _jws.decode(text, _key(parent), [_ALGORITHM])
        number, rights = msgspec.msgpack.decode(payload, type=tuple[int, DerivedRights])
    except (jwt.PyJWTError, msgspec.DecodeError):
        return None
    return msgspec.structs.replace(rights, digest=parent.family) if number == _FORMAT else None


def _key(parent: Rights) -> jwt.Key:
    """Unlike `Key.load`, this takes any bytes, also random ones that happen to look like a public key."""
    return jwt.Key.from_secret(parent.signing_key, _ALGORITHM, jws=_jws)
