"""Google Cloud Storage in a thread, with as much of its JSON API as pyarrow needs, on 127.0.0.1 only.

As there, folders are not objects: a listing with a delimiter has them in `prefixes`.
"""

from __future__ import annotations

import base64
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, quote, unquote, urlsplit

import google_crc32c
import pyarrow.fs

BUCKET = "backups"


@contextmanager
def google_storage() -> Iterator[tuple[Any, dict[str, bytes]]]:
    """Yield a file system with a dummy token and this endpoint only, and the objects of its bucket by name."""

    class Handler(_Handler):
        pass

    Handler.objects, Handler.uploads = {}, {}
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
        thread.start()
        try:
            filesystem = pyarrow.fs.GcsFileSystem(
                access_token="dummy",
                credential_token_expiration=datetime.now(UTC) + timedelta(hours=1),
                default_bucket_location="test-1",
                project_id="dummy",
                scheme="http",
                endpoint_override=f"127.0.0.1:{server.server_port}",
                retry_time_limit=timedelta(seconds=3),
            )
            yield filesystem, Handler.objects
        finally:
            server.shutdown()
            thread.join()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    objects: dict[str, bytes]
    uploads: dict[str, bytes]

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing."""

    def _answer(self) -> None:
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        name = unquote(url.path.partition("/o/")[2])
        if self.command == "POST":
            name = query.get("name") or json.loads(body)["name"]
            self.uploads[name] = b""
            self._send(200, {}, Location=f"http://{self.headers['Host']}/upload/o/{quote(name, safe='')}")
        elif self.command == "PUT":
            self.uploads[name] += body
            if self.headers["Content-Range"].endswith("/*"):
                self._send(308, b"", Range=f"bytes=0-{len(self.uploads[name]) - 1}")
            else:
                self.objects[name] = self.uploads.pop(name)
                self._send(200, self._facts(name))
        elif url.path.endswith("/o"):
            self._send(200, self._listing(query))
        elif name not in self.objects:
            self._send(404, {"error": {"code": 404, "message": "no such object"}})
        elif self.command == "DELETE":
            del self.objects[name]
            self._send(204, b"")
        elif query.get("alt") == "media":
            start = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])
            self._send(200, self.objects[name][start:])
        else:
            self._send(200, self._facts(name))

    def _facts(self, name: str) -> dict[str, str]:
        data, when = self.objects[name], "2026-01-01T00:00:00Z"
        crc = base64.b64encode(google_crc32c.value(data).to_bytes(4, "big")).decode()
        content = {"size": str(len(data)), "crc32c": crc, "generation": "1"}
        return {"bucket": BUCKET, "name": name, "timeCreated": when, "updated": when, **content}

    def _listing(self, query: dict[str, str]) -> dict[str, Any]:
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        items, prefixes = [], set()
        for name in sorted(name for name in list(self.objects) if name.startswith(prefix)):
            first, found, rest = name[len(prefix) :].partition(delimiter) if delimiter else (name, "", "")
            if found:
                prefixes.add(prefix + first + found)
            if not found or (not rest and query.get("includeTrailingDelimiter") == "true"):
                items.append(self._facts(name))
        return {"items": items, "prefixes": sorted(prefixes)}

    def _send(self, status: int, body: bytes | dict[str, Any], **headers: str) -> None:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in {"Content-Length": str(len(data)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)


for _command in ("GET", "PUT", "POST", "DELETE"):
    setattr(_Handler, f"do_{_command}", _Handler._answer)
