"""The header `Idempotency-Key`: how gateways read it, and how the light client writes it."""

from __future__ import annotations

import re
from hashlib import sha256

from ...client.keyed_writes import IdempotencyKey
from ...errors import InvalidRequest

KEY_HEADER = "Idempotency-Key"
KEY_PATTERN = r"^([!-:<-~]{1,255})(;first|;retry)?$"
_match = re.compile(KEY_PATTERN).fullmatch


def parse_key(header: str, scope: str) -> IdempotencyKey:
    """Return the key in a header. Raises InvalidRequest."""
    found = _match(header)
    if found is None:
        raise InvalidRequest(
            f"{KEY_HEADER}: pass a UUID, or other 1 to 255 visible ASCII characters without `;`. "
            "Only `;first` or `;retry` may follow"
        )
    key = IdempotencyKey(found[1].strip('"'))
    key.scope, key.is_first = scope, found[2] == ";first"
    return key


def format_key(key: IdempotencyKey) -> str:
    """Return the header value for a key: the key itself if `parse_key` would return it unchanged, else its hash."""
    found = _match(key)
    return str(key) if found and found[1].strip('"') == key else sha256(key.to_bytes()).hexdigest()
