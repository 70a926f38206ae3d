"""Parses object store URLs: `s3://BUCKET/PATH?endpoint=URL&region=NAME`, `gs://...`, `az://...` (*pure*).

pyarrow's options for the server and TLS work too. Errors never quote an option's value, which may contain credentials.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote

from ...model.placement.cold_placement import server_of

_SCHEMES = {"s3": "s3", "gs": "gs", "gcs": "gs", "az": "az"}
_BUCKET = re.compile(r"[A-Za-z0-9$][\w.-]*", re.ASCII)


@dataclass(frozen=True)
class StoreAddress:
    """A parsed object store URL. Settings that are left empty come from the environment.

    `keys` is the id and secret of an access key. `authorities` lists files or folders of trusted CA certificates.
    """

    scheme: str
    bucket: str
    path: str = ""
    endpoint: str = ""
    region: str = ""
    keys: tuple[str, str] | None = field(default=None, repr=False)
    is_anonymous: bool = False
    authorities: tuple[str, ...] = ()
    verifies_certificates: bool = True

    @property
    def url(self) -> str:
        """Bucket and path, for messages."""
        return f"{self.scheme}://{self.bucket}/{self.path}".rstrip("/")


def parse_address(uri: str) -> StoreAddress | None:
    """Parse a URL. Return None if its scheme does not belong to an object store. Raises ValueError."""
    written_scheme, mark, rest = uri.partition("://")
    scheme = _SCHEMES.get(written_scheme)
    if not mark or scheme is None:
        return None
    place, _, query = rest.partition("#")[0].partition("?")
    authority, _, path = place.partition("/")
    credentials, _, bucket = authority.rpartition("@")
    if not _BUCKET.fullmatch(bucket):
        raise ValueError(f"write {scheme}://BUCKET/PATH, and put credentials into the environment")
    path = unquote(path).rstrip("/")
    if path and (re.search(r"[\x00-\x1f\x7f]", path) or {"", ".", ".."} & set(path.split("/"))):
        raise ValueError("its path has a control character, or a part that is empty, . or ..")
    is_anonymous, keys = credentials == "anonymous", None
    if credentials and not is_anonymous:
        if scheme != "s3":
            raise ValueError(f"{scheme}:// takes credentials from the environment only")
        key_id, _, secret = credentials.partition(":")
        keys = unquote(key_id), unquote(secret)

    endpoint, region, options = server_of(dict(parse_qsl(query, keep_blank_values=True)))
    authorities = tuple(filter(None, [options.pop("tls_ca_file_path", ""), options.pop("tls_ca_dir_path", "")]))
    verifies = options.pop("tls_verify_certificates", "true").lower()
    if verifies not in ("true", "1", "false", "0"):
        raise ValueError("tls_verify_certificates is true or false")
    if options:
        raise ValueError(f"the option {min(options)!r} is unknown: the usual ones are endpoint and region")
    return StoreAddress(
        scheme, bucket, path, endpoint, region, keys, is_anonymous, authorities, verifies in ("true", "1")
    )
