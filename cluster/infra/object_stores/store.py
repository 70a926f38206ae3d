"""What TimeTier needs of an object store, and how its requests fail (*pure*).

Keys are relative to the prefix of the store's URL. Only `NoSuchKey` means that an object is missing. Everything else,
a missing bucket included, is `Unavailable` with the `reason` STORE_REASON, a `trouble`, and a message in plain words
that contains no credentials. A PUT or a removal that failed may have happened, and may still happen.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, Protocol

from ...errors import Unavailable

STORE_REASON = "object store"
"""The `reason` of Unavailable when the object store has failed. Retrying at another node will not help."""

LIST_PAGE = 1_000

Trouble = Literal["denied", "credentials", "no bucket", "throttled", "slow", "away", "failed"]
TRANSIENT = ("throttled", "slow", "away")  # errors that may go away without an operator


class NoSuchKey(Exception):
    """The bucket exists, and has no object under this key."""


def store_error(trouble: Trouble, message: str) -> Unavailable:
    """Return the error for a request to an object store that failed."""
    return Unavailable(message, reason=STORE_REASON, trouble=trouble, retry_after_s=1.0)


class ObjectPart(NamedTuple):
    """A byte range of an object, and the `size` of the whole object."""

    data: bytes
    size: int


class ObjectInfo(NamedTuple):
    """An entry of a listing. `name` is relative to the folder. `modified_s` is Unix time by the store's clock."""

    name: str
    size: int
    modified_s: float


class ObjectStore(Protocol):
    """The objects under one prefix. Each method is one request, and raises Unavailable as described above.

    There is no HEAD, because it cannot distinguish a missing key from a missing bucket. A one-byte GET costs the same.
    """

    async def get(self, key: str, offset: int = 0, length: int | None = None) -> ObjectPart:
        """Read up to `length` bytes at `offset`. Raises NoSuchKey.

        `length` must be positive, or None to read to the end. A range beyond the end returns fewer bytes, or none.
        """

    async def put(self, key: str, data: bytes | memoryview) -> None:
        """Create or replace an object atomically."""

    async def list(self, folder: str, after: str = "", limit: int = LIST_PAGE) -> list[ObjectInfo]:
        """Return the first `limit` objects in `folder` whose names are greater than `after`, by name. May be stale."""

    async def remove(self, key: str) -> None:
        """Remove an object, if it exists."""


def group_folder(group: int) -> str:
    """Return the folder of a cold group's files under the prefix."""
    return f"group-{group}"


def file_key(group: int, file: str) -> str:
    return f"{group_folder(group)}/{file}"
