"""An object store in a thread, with as much of the S3 protocol as backups need, on 127.0.0.1 only.

Rights can be revoked: each request needs one of `RIGHTS`, named as in the policies of real stores.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, quote, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "backups"
KEY_ID = "AKIAOFATEST"
SECRET = "secret/of+a test"  # characters that must be quoted in a URI

LOOK_AT_BUCKET = "look at the bucket"  # HeadBucket; a policy for a single folder does not grant it
CREATE_BUCKET = "CreateBucket"
LIST = "ListBucket"
GET = "GetObject"
PUT = "PutObject"
DELETE = "DeleteObject"
RIGHTS = (LOOK_AT_BUCKET, CREATE_BUCKET, LIST, GET, PUT, DELETE)


class ObjectStore:
    """One bucket. `objects`: bytes by key. `denied`: revoked rights. `asked`: right and key of each request.

    `archived`: keys that can't be read until they are written anew. `is_locked`: uploads need a checksum, as on AWS.
    """

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.denied: set[str] = set()
        self.asked: list[tuple[str, str]] = []
        self.archived: set[str] = set()
        self.is_locked = False
        self.port = 0

    def uri(self, folder: str = "", *, key_id: str = KEY_ID, secret: str = SECRET) -> str:
        """Return a URI with endpoint, region and credentials, so that the client contacts no other server."""
        credentials = f"{quote(key_id, safe='')}:{quote(secret, safe='')}"
        place = f"{BUCKET}/{folder}".rstrip("/")
        return f"s3://{credentials}@{place}?region=test-1&scheme=http&endpoint_override=127.0.0.1:{self.port}"


@contextmanager
def object_store() -> Iterator[ObjectStore]:
    """Run a store until the end of the block."""
    store = ObjectStore()

    class Handler(_Handler):
        pass

    Handler.store = store
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        store.port = server.server_port
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
        thread.start()
        try:
            yield store
        finally:
            server.shutdown()
            thread.join()


class _Refusal(Exception):
    def __init__(self, status: HTTPStatus, code: str, message: str = "") -> None:
        super().__init__(message or code)
        self.status = status
        self.code = code


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    store: ObjectStore

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing: requests are in `asked`."""

    def _answer(self) -> None:
        parts = urlsplit(self.path)
        bucket, _, key = unquote(parts.path).lstrip("/").partition("/")
        query = {name: values[0] for name, values in parse_qs(parts.query, keep_blank_values=True).items()}
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        try:
            if f"Credential={KEY_ID}/" not in self.headers.get("Authorization", ""):
                raise _Refusal(HTTPStatus.FORBIDDEN, "InvalidAccessKeyId")
            if key:
                self._answer_about_object(key, body)
            else:
                self._answer_about_bucket(bucket, query)
        except _Refusal as refusal:
            text = f"<Error><Code>{refusal.code}</Code><Message>{refusal}</Message></Error>"
            self._send(refusal.status, text.encode())

    def _answer_about_bucket(self, bucket: str, query: dict[str, str]) -> None:
        if self.command == "PUT":
            self._require(CREATE_BUCKET, bucket)
            raise _Refusal(HTTPStatus.CONFLICT, "BucketAlreadyExists")
        if self.command == "HEAD":
            self._require(LOOK_AT_BUCKET, bucket)
        if bucket != BUCKET:
            raise _Refusal(HTTPStatus.NOT_FOUND, "NoSuchBucket")
        if self.command == "HEAD":
            self._send(HTTPStatus.OK)
        else:
            prefix = query.get("prefix", "")
            self._require(LIST, prefix)
            self._list(prefix, query.get("delimiter", ""), int(query.get("max-keys", "1000")))

    def _list(self, prefix: str, delimiter: str, most: int) -> None:
        keys: list[str] = []
        folders: set[str] = set()
        for key in sorted(self.store.objects):
            if key.startswith(prefix):
                name, found, _ = key[len(prefix) :].partition(delimiter) if delimiter else (key, "", "")
                if found:
                    folders.add(prefix + name + delimiter)
                else:
                    keys.append(key)
        objects = self.store.objects
        found_keys = "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{len(objects[key])}</Size>"
            "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            for key in keys[:most]
        )
        found_folders = "".join(
            f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>" for folder in sorted(folders)
        )
        count = len(keys[:most]) + len(folders)
        text = (
            f"<ListBucketResult><Name>{BUCKET}</Name><Prefix>{escape(prefix)}</Prefix><KeyCount>{count}</KeyCount>"
            f"<IsTruncated>false</IsTruncated>{found_keys}{found_folders}</ListBucketResult>"
        )
        self._send(HTTPStatus.OK, text.encode())

    def _answer_about_object(self, key: str, body: bytes) -> None:
        store = self.store
        if self.command in ("GET", "HEAD"):
            self._require(GET, key)
            if key not in store.objects:  # without the right to list, a missing key is not disclosed
                denied = LIST in store.denied
                raise _Refusal(*_FORBIDDEN if denied else (HTTPStatus.NOT_FOUND, "NoSuchKey"))
            if key in store.archived and self.command == "GET":
                raise _Refusal(HTTPStatus.FORBIDDEN, "InvalidObjectState")
            self._send_object(store.objects[key])
        elif self.command == "DELETE":
            self._require(DELETE, key)
            store.objects.pop(key, None)
            self._send(HTTPStatus.NO_CONTENT)
        else:
            self._require(PUT, key)
            if store.is_locked and "x-amz-checksum-sha256" not in self.headers:
                needed = "Content-MD5 OR x-amz-checksum- HTTP header is required with Object Lock parameters"
                raise _Refusal(HTTPStatus.BAD_REQUEST, "InvalidRequest", needed)
            store.archived.discard(key)
            store.objects[key] = body
            self._send(HTTPStatus.OK, etag=True)

    def _require(self, right: str, key: str) -> None:
        self.store.asked.append((right, key))
        if right in self.store.denied:
            raise _Refusal(*_FORBIDDEN)

    def _send_object(self, data: bytes) -> None:
        status, wanted = HTTPStatus.OK, data
        if span := self.headers.get("Range", "").removeprefix("bytes="):
            first, _, last = span.partition("-")
            status, wanted = HTTPStatus.PARTIAL_CONTENT, data[int(first) : int(last or len(data)) + 1]
            span = f"bytes {first}-{int(first) + len(wanted) - 1}/{len(data)}"
        self._send(status, wanted, etag=True, span=span)

    def _send(self, status: HTTPStatus, body: bytes = b"", *, etag: bool = False, span: str = "") -> None:
        self.send_response(status)
        if status != HTTPStatus.NO_CONTENT:
            self.send_header("Content-Length", str(len(body)))
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        if span:
            self.send_header("Content-Range", span)
        if etag:
            self.send_header("ETag", '"0"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


for _command in ("GET", "HEAD", "PUT", "POST", "DELETE"):
    setattr(_Handler, f"do_{_command}", _Handler._answer)

_FORBIDDEN = HTTPStatus.FORBIDDEN, "AccessDenied"
