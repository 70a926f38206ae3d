"""The objects of a bucket as files, for backups, export and load. All calls block, and raise OSError.

`BucketFiles` implements the part of pyarrow's file system interface that these jobs use, so they can treat buckets and
local folders alike. Its paths have the form `BUCKET/KEY`.

Such a job may have run for hours, so a store that throttles or is away is tried again for minutes. Only an address at
which nothing has ever answered fails at once.
"""

from __future__ import annotations

import io
import json
import logging
import os
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from http.client import HTTPException
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

import pyarrow as pa
import pyarrow.fs

from ...base.support.backoff import Backoff
from ...base.support.headway import note_headway
from ...base.support.interruption import is_interrupted
from ...errors import ConfigError
from ...model.placement.cold_placement import ObjectPrefix, checked_region
from .access import GOOGLES_USUAL_FILE
from .address import StoreAddress, parse_address
from .client import endpoint_of, new_client
from .failures import NO_CREDENTIALS, OTHER_REGION, Diagnosis, diagnose
from .upload import PART_BYTES, upload_in_parts

MAX_WAIT_S = 240.0  # below five minutes, for which a signature holds: obstore does not sign a part again
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 5.0
_RETRIES = 5  # of obstore, within about a second
_READ_TIMEOUT_S = 60.0
_UPLOAD_READ_TIMEOUT_S = 900.0  # a server sends nothing until it has received the upload
_SMALL_BYTES = 256 << 10

T = TypeVar("T")

log = logging.getLogger(__name__)


def open_files(uri: str, known: Sequence[ObjectPrefix] = ()) -> tuple[Any, str]:
    """Return the file system of a URI or an absolute path, and the path in it.

    If the URI has only a bucket and a path, the endpoint and region come from a matching store in `known`.

    Raises ValueError, OSError or ArrowException. Their messages may quote the URI.
    """
    address = parse_address(uri)
    if address is None or (address.scheme == "gs" and _needs_googles_client(uri)):
        filesystem, path = pa.fs.FileSystem.from_uri(uri)
        return filesystem, path
    return BucketFiles(_with_known_endpoint(address, known)), f"{address.bucket}/{address.path}".rstrip("/")


def _needs_googles_client(uri: str) -> bool:
    """Return whether pyarrow's GCS client is needed. obstore lacks the JSON API and federated credentials."""
    if "endpoint_override=" in uri or os.environ.get("CLOUD_STORAGE_EMULATOR_ENDPOINT"):
        return True
    file = os.environ.get("GOOGLE_APPLICATION_CREDENTIALS") or GOOGLES_USUAL_FILE
    with suppress(OSError, ValueError, LookupError, TypeError, RuntimeError):
        return json.loads(Path(file).expanduser().read_bytes())["type"] not in ("service_account", "authorized_user")
    return False


def _with_known_endpoint(address: StoreAddress, known: Sequence[ObjectPrefix]) -> StoreAddress:
    if address != StoreAddress(address.scheme, address.bucket, address.path):
        return address
    servers = [one for one in known if f"{one.url}/".startswith(f"{address.scheme}://{address.bucket}/")]
    if not endpoint_of(address):
        servers += [one for one in known if one.endpoint and one.url.startswith(f"{address.scheme}://")]
    return replace(address, endpoint=servers[0].endpoint, region=servers[0].region) if servers else address


class _RequestFailed(OSError):
    def __init__(self, diagnosis: Diagnosis) -> None:
        super().__init__(f"the object store {diagnosis.what}")
        self.diagnosis = diagnosis


def is_archived(error: BaseException) -> bool:
    """Return whether a read of `BucketFiles` has failed because the object is archived."""
    return isinstance(error, _RequestFailed) and error.diagnosis.is_archived


class BucketFiles:
    """File access to the bucket that an address names. The address's path is ignored."""

    type_name = "bucket"

    def __init__(self, address: StoreAddress) -> None:
        self._address = replace(address, path="")
        self._clients: dict[tuple[StoreAddress, float, float], Any] = {}
        self._has_answered = False
        self._failing_since: float | None = None
        self._client(self._address, _READ_TIMEOUT_S)  # fail early if the settings are unusable

    def get_file_info(self, wanted: Any) -> Any:
        """Return the `FileInfo` of a path, or a list of them for a list of paths or a `FileSelector`."""
        if isinstance(wanted, pa.fs.FileSelector):
            return self._list(_key(wanted.base_dir), recursive=wanted.recursive)
        return self._find(wanted) if isinstance(wanted, str) else [self._find(path) for path in wanted]

    def open_input_file(self, path: str) -> Any:
        """Open an object for reading at any position. If it is replaced meanwhile, further reads fail."""
        key = _key(path)
        if (found := self._head(key)) is None:
            raise FileNotFoundError(f"there is no object {path}")

        same_object = {"if_match": found["e_tag"]} if found["e_tag"] else {}

        def read(start: int, end: int) -> Any:
            options = {"range": (start, end), **same_object}
            return self._request("get", lambda store: store.get(key, options=options).bytes())

        return pa.PythonFile(io.BufferedReader(_RangeReader(read, found["size"]), _SMALL_BYTES), "r")

    def pieces(self, path: str, piece_bytes: int) -> Iterator[bytes]:
        """Yield an object in pieces. That takes one request, and another each time that the answer breaks off."""
        key, options, held, taken = _key(path), dict[str, Any](), bytearray(), 0
        chunks: Iterator[Any] | None = None

        def next_chunk(store: Any) -> Any:
            nonlocal chunks
            stream, chunks = chunks, None
            if stream is None:
                answer = store.get(key, options=options | ({"range": {"offset": taken}} if taken else {}))
                options.update({"if_match": answer.meta["e_tag"]} if answer.meta["e_tag"] else {})
                stream = iter(answer.stream(_SMALL_BYTES))
            chunk, chunks = next(stream, None), stream
            return chunk

        while (chunk := self._request("get", next_chunk)) is not None:
            held += memoryview(chunk)
            taken += len(chunk)
            while len(held) >= piece_bytes:
                yield bytes(held[:piece_bytes])
                del held[:piece_bytes]
        if held:
            yield bytes(held)

    def open_input_stream(self, path: str, compression: None = None) -> Any:
        """Open an object for reading from its beginning."""
        return self.open_input_file(path)

    def write(self, path: str, pieces: Iterable[bytes]) -> None:
        """Create or replace an object atomically. Exceptions from `pieces` propagate."""
        key, rest, first = _key(path), iter(pieces), bytearray()
        while len(first) <= PART_BYTES and (piece := next(rest, None)) is not None:
            first += piece
        # A single PUT, which also avoids empty multipart uploads: some servers reject them.
        if len(first) <= PART_BYTES:
            read_timeout_s = _READ_TIMEOUT_S if len(first) <= _SMALL_BYTES else _UPLOAD_READ_TIMEOUT_S
            self._request("put", lambda store: store.put(key, bytes(first), use_multipart=False), read_timeout_s)
            return
        if not self._has_answered:
            self._head(key)  # discover the region first, because `pieces` cannot be replayed
        store = self._client(self._address, _UPLOAD_READ_TIMEOUT_S, MAX_WAIT_S)  # only obstore can send a part again
        if error := upload_in_parts(store, key, chain([bytes(first)], rest)):
            raise _RequestFailed(diagnose("put", error))

    def delete_file(self, path: str) -> None:
        """Remove an object, if it exists."""
        try:
            self._request("remove", lambda store: store.delete(_key(path)))
        except _RequestFailed as failed:
            if not failed.diagnosis.is_missing:
                raise

    def keeps_versions(self, folder: str) -> bool:
        """Return whether the newest object below a folder would remain, as a version, if it were removed.

        Object Lock implies that. Asking for the bucket's own settings would take further rights.
        """
        if self._address.scheme == "gs":  # there every object has a version, whether it is kept or not
            return False
        for info in sorted(self._list(_key(folder), recursive=True), key=lambda info: -info.mtime_ns):
            if (found := self._head(_key(info.path))) is not None:
                return found["version"] not in (None, "null")
        return False

    # ------------------------------------------------------------ finding

    def _find(self, path: str) -> Any:
        key = _key(path)
        found = self._head(key) if key else None
        may_be_folder = found is None or not found["size"]  # some servers show a folder as an empty object
        if may_be_folder and self._request("list", lambda store: next(store.list(key or None, chunk_size=1), [])):
            return pa.fs.FileInfo(path, pa.fs.FileType.Directory)
        return pa.fs.FileInfo(path, pa.fs.FileType.NotFound) if found is None else self._info(found)

    def _head(self, key: str) -> Any:
        def ask(store: Any) -> Any:
            try:
                return store.head(key)
            except FileNotFoundError:
                return None
            except Exception as error:
                if diagnose("get", error).status in (400, 403):
                    store.get(key)  # unlike HEAD, a GET returns a body that explains the error
                raise

        return self._request("get", ask)

    def _list(self, folder: str, *, recursive: bool) -> list[Any]:
        if recursive:
            folders, objects = [], self._request("list", lambda store: store.list(folder or None).collect())
        else:
            found = self._request("list", lambda store: store.list_with_delimiter(folder or None))
            folders, objects = found["common_prefixes"], found["objects"]
        # The marker of a folder, `NAME/`, is listed without its slash.
        parents = {folder, *(one["path"].rpartition("/")[0] for one in objects)}
        return [
            *(pa.fs.FileInfo(f"{self._address.bucket}/{name}", pa.fs.FileType.Directory) for name in folders),
            *(self._info(one) for one in objects if one["size"] or one["path"] not in parents),
        ]

    def _info(self, found: Any) -> Any:
        path, written_ns = f"{self._address.bucket}/{found['path']}", int(found["last_modified"].timestamp() * 1e9)
        return pa.fs.FileInfo(path, pa.fs.FileType.File, size=found["size"], mtime_ns=written_ns)

    # ------------------------------------------------------------ requests

    def _request(self, kind: str, send: Callable[[Any], T], read_timeout_s: float = _READ_TIMEOUT_S) -> T:
        """Send a request. Until the first success, also discover the S3 region and whether the bucket is public."""
        address = self._address
        may_discover = address.scheme == "s3" and not self._has_answered
        backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        while True:
            note_headway()  # the attempts have their own limit
            store = self._client(address, read_timeout_s)
            try:
                answer = send(store)
            except Exception as error:
                diagnosis = diagnose(kind, error)
            else:
                self._address, self._has_answered, self._failing_since = address, True, None
                return answer
            if may_discover and diagnosis == NO_CREDENTIALS and kind in ("get", "list") and not address.is_anonymous:
                address = replace(address, is_anonymous=True)
            elif may_discover and diagnosis == OTHER_REGION and not address.region and (region := _region_of(address)):
                address = replace(address, region=region)
            elif self._is_worth_waiting(diagnosis):
                time.sleep(backoff.next_s())
            else:
                raise _RequestFailed(
                    NO_CREDENTIALS if address.is_anonymous and diagnosis.status in (401, 403) else diagnosis
                )

    def _is_worth_waiting(self, diagnosis: Diagnosis) -> bool:
        """Return whether a failure may pass. The time counts from the first of those since the last success."""
        is_there = self._has_answered or diagnosis.status or self._failing_since is not None
        if diagnosis.trouble not in ("throttled", "away") or not is_there or is_interrupted():
            return False
        if self._failing_since is None:
            self._failing_since = time.monotonic()
            log.warning("the object store %s: trying again for up to %.0f s", diagnosis.what, MAX_WAIT_S)
        return time.monotonic() - self._failing_since < MAX_WAIT_S

    def _client(self, address: StoreAddress, read_timeout_s: float, retry_for_s: float = 0.0) -> Any:
        kind = address, read_timeout_s, retry_for_s
        if kind not in self._clients:
            try:
                self._clients[kind] = new_client(
                    address,
                    retries=_RETRIES,
                    read_timeout_s=read_timeout_s,
                    retry_for_s=retry_for_s,
                    may_be_locked=True,
                )
            except ConfigError as error:
                raise OSError(error.message) from None
        return self._clients[kind]


def _key(path: str) -> str:
    return path.partition("/")[2].rstrip("/")


def _region_of(address: StoreAddress) -> str:
    """Return a bucket's region, or "" if unknown. S3 sends it to anyone, in a header that obstore does not expose."""
    url = f"{endpoint_of(address) or 'https://s3.amazonaws.com'}/{address.bucket}"
    with suppress(OSError, ValueError, HTTPException):
        try:
            answer = urllib.request.build_opener().open(
                urllib.request.Request(url, method="HEAD"), timeout=_READ_TIMEOUT_S
            )
        except urllib.error.HTTPError as refusal:
            answer = refusal
        with answer:
            return checked_region(answer.headers.get("x-amz-bucket-region", ""))
    return ""


class _RangeReader(io.RawIOBase):
    """A seekable file of `size` bytes, which fetches its data by calling `read(start, end)`."""

    def __init__(self, read: Callable[[int, int], Any], size: int) -> None:
        self._read = read
        self._size = size
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        end = min(self._size, self._at + len(buffer))
        if end <= self._at:
            return 0
        data = memoryview(self._read(self._at, end))
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        at = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._size}[whence]
        if at < 0:
            raise OSError("a position before the beginning of the file")
        self._at = at
        return at
