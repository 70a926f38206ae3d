"""A real S3 server, MinIO, on this machine: one bucket, and keys with all rights or with some."""

from __future__ import annotations

import hashlib
import hmac
import http.client
import io
import itertools
import json
import shutil
import subprocess
import time
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

from .ports import reserve_port

_numbers = itertools.count()  # of prefixes and keys

BUCKET = "history"
REGION = "test-1"
KEY_ID = "AKIAOFMINIO"
SECRET = "dummy-secret-that-nothing-shows"
ENVIRONMENT = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET}
RIGHTS = ("s3:PutObject", "s3:GetObject", "s3:ListBucket", "s3:DeleteObject")

_START_S = 120.0
_SETTINGS = {
    "MINIO_ROOT_USER": KEY_ID,
    "MINIO_ROOT_PASSWORD": SECRET,
    "MINIO_SITE_REGION": REGION,
    # It calls nobody, and has no console, which would listen on all addresses.
    "MINIO_UPDATE": "off",
    "MINIO_CALLHOME_ENABLE": "off",
    "MINIO_BROWSER": "off",
    "MINIO_SCANNER_SPEED": "slowest",
    "MINIO_CI_CD": "on",  # small buffers, and a folder on the root disk will do
}


class S3Server:
    """A running server. Its methods use the S3 protocol, and nothing of TimeTier."""

    key_id = KEY_ID
    secret = SECRET

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self.host = host
        self.port = port
        self.endpoint = f"http://{host}:{port}"
        self.region = REGION

    def new_url(self) -> str:
        """Return the URL of a prefix that nobody else uses."""
        return f"s3://{BUCKET}/{next(_numbers):012}"

    def objects(self, url: str) -> dict[str, int]:
        """Return the size of each object below a URL, by the rest of its key."""
        prefix = f"{url.rstrip('/')}/".removeprefix(f"s3://{BUCKET}/")
        found: dict[str, int] = {}
        query = {"list-type": "2", "prefix": prefix}
        while True:
            page = ElementTree.fromstring(self._ask("GET", f"/{BUCKET}", query))
            for one in page.iterfind("{*}Contents"):
                found[one.findtext("{*}Key", "").removeprefix(prefix)] = int(one.findtext("{*}Size", ""))
            if not (token := page.findtext("{*}NextContinuationToken")):
                return found
            query["continuation-token"] = token

    def get(self, url: str) -> bytes:
        """Return an object."""
        return self._ask("GET", url.removeprefix("s3:/"))

    def put(self, url: str, data: bytes) -> None:
        """Write an object, or make a bucket."""
        self._ask("PUT", url.removeprefix("s3:/"), body=data)

    def remove(self, url: str) -> None:
        """Remove an object."""
        self._ask("DELETE", url.removeprefix("s3:/"))

    def address(self, url: str) -> str:
        """Return a URL with the options that lead to this server."""
        return f"{url}?endpoint={self.endpoint}&region={self.region}"

    def open_uploads(self, url: str) -> int:
        """Return how many uploads in parts of an object are neither complete nor aborted."""
        query = {"uploads": "", "prefix": url.removeprefix(f"s3://{BUCKET}/")}
        return len(ElementTree.fromstring(self._ask("GET", f"/{BUCKET}", query)).findall("{*}Upload"))

    def _ask(
        self, method: str, path: str, query: dict[str, str] | None = None, body: bytes = b"", service: str = "s3"
    ) -> bytes:
        """Send a request with a signature of version 4."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        path, parameters = quote(path), urlencode(sorted((query or {}).items()), quote_via=quote)
        digest = hashlib.sha256(body).hexdigest()
        headers = {"host": f"{self.host}:{self.port}", "x-amz-content-sha256": digest, "x-amz-date": now}
        names, lines = ";".join(headers), "".join(f"{name}:{value}\n" for name, value in headers.items())
        request = "\n".join((method, path, parameters, lines, names, digest))
        scope = (now[:8], REGION, service, "aws4_request")
        text = "\n".join(("AWS4-HMAC-SHA256", now, "/".join(scope), hashlib.sha256(request.encode()).hexdigest()))
        signature = f"AWS4{self.secret}".encode()
        for part in (*scope, text):
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.key_id}/{'/'.join(scope)},"
            f"SignedHeaders={names},Signature={signature.hex()}"
        )
        if service == "sts":
            headers["content-type"] = "application/x-www-form-urlencoded"
        connection = http.client.HTTPConnection(self.host, self.port, timeout=_START_S)
        try:
            connection.request(method, f"{path}?{parameters}".rstrip("?"), body, headers)
            answer = connection.getresponse()
            data = answer.read()
        finally:
            connection.close()
        if answer.status >= 300:
            raise OSError(f"{method} {path}: {answer.status} {data.decode()}")
        return data


class Minio(S3Server):
    """A running MinIO."""

    def new_locked_url(self) -> str:
        """Return the URL of a new bucket in which Object Lock keeps each version for a day."""
        from botocore.session import Session

        bucket, keys = f"locked-{next(_numbers)}", {"aws_access_key_id": KEY_ID, "aws_secret_access_key": SECRET}
        client = Session().create_client("s3", REGION, endpoint_url=self.endpoint, **keys)
        with closing(client):
            client.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
            lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
            client.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=lock)
        return f"s3://{bucket}"

    def add_key(self) -> str:
        """Return the id of a new key with all rights, whose secret is `SECRET`."""
        key_id, archive = f"key{next(_numbers):013}", io.BytesIO()
        with zipfile.ZipFile(archive, "w") as files:  # unlike `add-user`, an import needs no encrypted body
            files.writestr("iam-assets/users.json", json.dumps({key_id: {"secretKey": SECRET, "status": "enabled"}}))
            files.writestr("iam-assets/user_mappings.json", json.dumps({key_id: {"version": 1, "policy": "readwrite"}}))
        self._ask("PUT", "/minio/admin/v3/import-iam", body=archive.getvalue())
        return key_id

    def revoke_key(self, key_id: str) -> None:
        """Remove a key of `add_key`."""
        self._ask("DELETE", "/minio/admin/v3/remove-user", {"accessKey": key_id})

    def keys_with(self, rights: Iterable[str]) -> dict[str, str]:
        """Return the environment of a client that has only these of `RIGHTS`."""
        allowed = {"Effect": "Allow", "Action": list(rights), "Resource": [f"arn:aws:s3:::{BUCKET}*"]}
        policy = json.dumps({"Version": "2012-10-17", "Statement": [allowed]})
        form = urlencode({"Action": "AssumeRole", "Version": "2011-06-15", "Policy": policy})
        answer = ElementTree.fromstring(self._ask("POST", "/", body=form.encode(), service="sts"))
        tags = {"ACCESS_KEY_ID": "AccessKeyId", "SECRET_ACCESS_KEY": "SecretAccessKey", "SESSION_TOKEN": "SessionToken"}
        return {f"AWS_{name}": answer.findtext(f".//{{*}}{tag}", "") for name, tag in tags.items()}


@contextmanager
def serve_minio(folder: Path, host: str = "127.0.0.1") -> Iterator[Minio]:
    """Run a server with an empty `BUCKET` until the end of the block."""
    program = shutil.which("minio")
    assert program, "minio is not in PATH: it is in the package `minio-server` of conda-forge"
    server = Minio(reserve_port(host), host)
    log_path = folder / "minio.log"
    with log_path.open("w") as log:
        process = subprocess.Popen(
            [program, "server", "--quiet", f"--address={host}:{server.port}", str(folder / "objects")],
            env={**_SETTINGS, "HOME": str(folder)},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        deadline = time.monotonic() + _START_S
        while not _set_up(server):
            assert process.poll() is None and time.monotonic() < deadline, log_path.read_text()
            time.sleep(0.05)
        yield server
    finally:
        process.kill()
        process.wait()


def _set_up(server: Minio) -> bool:
    with suppress(OSError):
        server.keys_with(RIGHTS)  # users are what it loads last
        server.put(f"s3://{BUCKET}", b"")
        return True
    return False
