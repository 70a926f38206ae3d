"""The headers `Idempotency-Key` and `Idempotency-Digest`: how gateways read them, and the light client writes them."""

from __future__ import annotations

import re
from hashlib import sha256

from ....access.requests.keyed_writes import IdempotencyKey, OnceKey
from ....errors import InvalidRequest

KEY_HEADER = "Idempotency-Key"
KEY_PATTERN = r"^([!-:<-~]{1,255})(;once)?(;first|;retry)?$"
DIGEST_HEADER = "Idempotency-Digest"  # see `client/idempotency/call_digests.py`
DIGEST_PATTERN = r"^[0-9a-f]{64}$"
ORIGIN_HEADER = "Idempotency-Origin"  # see `consumers/work_keys.py`
WHOLE_HEADER = "Idempotency-Whole"  # see `client/idempotency/batch_numbers.py`
DIFFERED_HEADER = "Idempotency-Differed"  # of a response: see `OnceKey.differed`
RESENT_HEADER = "Request-Resent"  # of a response: a proxy had sent the request to another gateway before
_match = re.compile(KEY_PATTERN).fullmatch


def parse_key(header: str, scope: str, digest: bytes = b"") -> IdempotencyKey:
    """Return the key in a header. Raises InvalidRequest."""
    found = _match(header)
    if found is None:
        raise InvalidRequest(
            f"{KEY_HEADER}: pass a UUID, or other 1 to 255 visible ASCII characters without `;`. "
            "Only `;once`, and then `;first` or `;retry`, may follow"
        )
    key = (OnceKey if found[2] else IdempotencyKey)(found[1].strip('"'))
    key.scope, key.is_first, key.digest = scope, found[3] == ";first", digest
    return key


def take_whole(key: IdempotencyKey, header: str) -> None:
    """Make a key that of one batch of a bulk write. Raises InvalidRequest."""
    found = re.fullmatch(r"([!-:<-~]{1,255});([0-9]{1,15})", header)
    if found is None or isinstance(key, OnceKey):
        raise InvalidRequest(f"{WHOLE_HEADER}: pass the key of the bulk write, `;` and a number, and no `;once`")
    key.whole, key.batch_number = parse_key(found[1], key.scope), int(found[2])


def parse_digest(header: str | None) -> bytes:
    """Return the digest in a header, b"" without one. Raises InvalidRequest."""
    if header is not None and not re.fullmatch(DIGEST_PATTERN, header):
        raise InvalidRequest(f"{DIGEST_HEADER}: pass a SHA-256, as 64 hexadecimal digits in lower case")
    return bytes.fromhex(header or "")


def format_key(key: IdempotencyKey) -> str:
    """Return the header value for a key: the key itself if `parse_key` would return it unchanged, else its hash."""
    found = _match(key)
    text = str(key) if found and found[1].strip('"') == key else sha256(key.to_bytes()).hexdigest()
    return f"{text};once" if isinstance(key, OnceKey) else text
