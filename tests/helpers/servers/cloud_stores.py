"""As much of S3, Google's XML API and Azure's blobs as obstore needs, on 127.0.0.1 only. It checks no credentials."""

from __future__ import annotations

import gzip
import os
import re
import ssl
import threading
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from .minio_server import SECRET

BUCKET = "history"
_DATE = "Thu, 01 Jan 2026 00:00:00 GMT"
MODIFIED_S = 1_767_225_600.0


class Cloud:
    """`seen`: the URL and the header `Authorization` of each request. `refusal`: status and body for all of them."""

    def __init__(self) -> None:
        self.endpoint = ""
        self.region = ""  # if set, requests that are not signed for it are redirected
        self.objects: dict[str, bytes] = {}
        self.seen: list[tuple[str, str]] = []
        self.refusal: tuple[int, str] | None = None
        self.gzip_encoded: set[str] = set()  # as Google does, these are unpacked for a client that accepts no gzip


def use_dummy_credentials(monkeypatch: pytest.MonkeyPatch, home: Path) -> None:
    """Give each cloud credentials that need no request, and no other settings."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "GOOGLE_", "AZURE_")) and name != "AWS_ACCESS_KEY_ID":
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("GOOGLE_BEARER_TOKEN", SECRET)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "dummy")
    monkeypatch.setenv("AZURE_STORAGE_SAS_KEY", f"sig={SECRET}")


def use_machine_role(monkeypatch: pytest.MonkeyPatch, endpoint: str) -> None:
    """Let a mock stand for the service that has the role of an AWS machine."""
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint)
    monkeypatch.delenv("AWS_EC2_METADATA_DISABLED")


def error_xml(code: str, more: str = "") -> str:
    """Return the body of an error."""
    return f"<Error><Code>{code}</Code><Message>{more}</Message></Error>"


@contextmanager
def cloud_store(*, azure: bool = False, tls: ssl.SSLContext | None = None) -> Iterator[Cloud]:
    """Run a store until the end of the block."""
    cloud = Cloud()
    handler = type("Handler", (_Handler,), {"cloud": cloud, "azure": azure})
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        cloud.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.005}, daemon=True)
        thread.start()
        try:
            yield cloud
        finally:
            server.shutdown()
            thread.join()


class _Handler(BaseHTTPRequestHandler):
    cloud: Cloud
    azure: bool

    def log_message(self, format: str, *arguments: Any) -> None:
        """Log nothing: requests are in `seen`."""

    def _answer(self) -> None:
        cloud, parts = self.cloud, urlsplit(self.path)
        cloud.seen.append((self.path, self.headers.get("Authorization", "")))
        bucket, _, key = unquote(parts.path).lstrip("/").partition("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        if cloud.refusal is not None:
            self._send(cloud.refusal[0], cloud.refusal[1].encode())
        elif cloud.region not in self.headers.get("Authorization", ""):
            self._send(301, error_xml("PermanentRedirect").encode(), {"x-amz-bucket-region": cloud.region})
        elif bucket != BUCKET:
            self._send(404, error_xml("ContainerNotFound" if self.azure else "NoSuchBucket").encode())
        elif self.command == "POST":
            self._remove_in_batch(body.decode())
        elif not key:
            self._list(dict(parse_qsl(parts.query)))
        elif self.command == "PUT":
            cloud.objects[key] = body
            self._send(200)
        elif key not in cloud.objects:
            self._send(404, error_xml("BlobNotFound" if self.azure else "NoSuchKey").encode())
        elif self.command == "DELETE":
            del cloud.objects[key]
            self._send(204)
        elif key in cloud.gzip_encoded and "gzip" not in self.headers.get("Accept-Encoding", ""):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else gzip.decompress(cloud.objects[key]))
        else:
            self._get(cloud.objects[key], {"Content-Encoding": "gzip"} if key in cloud.gzip_encoded else {})

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _answer  # noqa: N815

    def _get(self, data: bytes, headers: dict[str, str]) -> None:
        headers["ETag"] = f'"{zlib.crc32(data)}"'
        span = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if self.headers.get("If-Match", headers["ETag"]) != headers["ETag"]:
            self._send(412, error_xml("PreconditionFailed").encode())
        elif span is None:
            self._send(200, data, headers)
        elif (first := int(span[1])) >= len(data):
            self._send(416, error_xml("InvalidRange").encode())
        else:
            part = data[first : int(span[2] or len(data)) + 1]
            self._send(206, part, headers | {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(data)}"})

    def _list(self, query: dict[str, str]) -> None:
        found = [
            (key, len(data))
            for key, data in sorted(self.cloud.objects.items())
            if key.startswith(query.get("prefix", ""))
            and key > query.get("start-after", "")
            and key >= query.get("startFrom", "")
        ]
        start = len(query.get("prefix", ""))
        folders = {key[: key.index("/", start) + 1] for key, _ in found if "delimiter" in query and "/" in key[start:]}
        found = [one for one in found if not one[0].startswith(tuple(folders))]
        if self.azure:
            blob = (
                "<Blob><Name>{}</Name><Properties><Content-Length>{}</Content-Length><Content-Type>a/b</Content-Type>"
                f"<Last-Modified>{_DATE}</Last-Modified></Properties></Blob>"
            )
            blobs = "".join(blob.format(*one) for one in found)
            blobs += "".join(f"<BlobPrefix><Name>{name}</Name></BlobPrefix>" for name in folders)
            self._send(200, f"<EnumerationResults><Blobs>{blobs}</Blobs></EnumerationResults>".encode())
        else:
            entry = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            entries = "".join(entry.format(*one) for one in found)
            entries += "".join(f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>" for name in folders)
            self._send(200, f"<ListBucketResult>{entries}</ListBucketResult>".encode())

    def _remove_in_batch(self, request: str) -> None:
        (key,) = re.findall(rf"DELETE /{BUCKET}/([^ ?]+)", request)
        answer = "202 Accepted\r\nx-ms-version: 2023-11-03\r\n\r\n"
        if self.cloud.objects.pop(unquote(key), None) is None:
            answer = "404 The specified blob does not exist.\r\nx-ms-error-code: BlobNotFound\r\n\r\n"
            answer += error_xml("BlobNotFound") + "\r\n"
        body = f"--b\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {answer}--b--\r\n"
        self._send(202, body.encode(), {"Content-Type": "multipart/mixed; boundary=b"})

    def _send(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        usual = {"Content-Length": str(len(body)), "Last-Modified": _DATE, "ETag": '"0"'}
        for name, value in (usual | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
