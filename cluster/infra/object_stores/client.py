"""Sets up the client of an object store: server, certificates and credentials.

The client library is obstore. It is imported lazily, because it is not fork-safe.
"""

from __future__ import annotations

import os
import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any

from ...errors import ConfigError
from .address import StoreAddress
from .aws_credentials import aws_options, ca_bundle, profile_endpoint, sends_checksums

VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")


def endpoint_of(address: StoreAddress) -> str:
    """Return the endpoint from the address or, for S3, from the environment or the profile; "" for the cloud's."""
    if address.endpoint or address.scheme != "s3":
        return address.endpoint
    found = next(filter(None, map(os.environ.get, _ENDPOINT_VARIABLES)), "")
    return (found or ("" if address.keys else profile_endpoint())).rstrip("/")


def new_client(
    address: StoreAddress,
    *,
    retries: int,
    read_timeout_s: float | None = None,
    retry_for_s: float = 0.0,
    may_be_locked: bool = False,
) -> Any:
    """Return an obstore client for the objects below an address. Sends no request. Raises ConfigError.

    `read_timeout_s` limits the wait for each byte of a response. Pass None if the caller has its own time-out.
    `retry_for_s`: go on after the `retries`, until this time has passed.
    `may_be_locked`: send a checksum with each upload, which a bucket with Object Lock demands.
    """
    from obstore.store import AzureStore, GCSStore, S3Store

    scheme, endpoint = address.scheme, endpoint_of(address)
    client: dict[str, Any] = {"timeout": timedelta(days=1)}
    if read_timeout_s is not None:
        client["read_timeout"] = timedelta(seconds=read_timeout_s)
    if endpoint.startswith("http://"):
        client["allow_http"] = True
    elif certificates := _certificates(address):
        client["root_certificate"] = certificates
    if not address.verifies_certificates:
        client["allow_invalid_certificates"] = True
    if scheme == "gs":  # else Google unpacks an object with `Content-Encoding: gzip`, and ignores ranges
        client["default_headers"] = {"Accept-Encoding": "gzip"}
    retry: dict[str, Any] = {"max_retries": retries}
    if retry_for_s:
        retry = {"max_retries": retries + int(retry_for_s * 10), "retry_timeout": timedelta(seconds=retry_for_s)}
    options: dict[str, Any] = {"client_options": client, "retry_config": retry}
    if scheme == "s3":
        options |= aws_options(address.keys) | {"disable_bulk_delete": True}
        if may_be_locked and sends_checksums():
            options["checksum_algorithm"] = "SHA256"
        if address.region:
            options["region"] = address.region
        if not endpoint and os.environ.keys() & _ENDPOINT_VARIABLES:  # obstore would take an empty one for a server
            endpoint = f"https://s3.{options['region']}.amazonaws.com"
    if address.is_anonymous:
        options["skip_signature"] = True
    if endpoint:
        options["base_url" if scheme == "gs" else "endpoint"] = endpoint
        if scheme == "s3":
            options["aws_endpoint_url_s3"] = endpoint  # otherwise AWS_ENDPOINT_URL_S3 would override the address
    kinds: dict[str, Any] = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}
    try:
        return kinds[scheme](address.bucket, prefix=address.path or None, **options)
    except Exception:  # don't chain the error, which may quote credentials
        variables = VARIABLE_PREFIXES[scheme]
    names = ", ".join(sorted(name for name in os.environ if name.startswith(variables))) or "none"
    needed = "; AZURE_STORAGE_ACCOUNT_NAME is needed" if scheme == "az" else ""
    raise ConfigError(
        f"the object store {address.url} can't be used with these credentials: check the variables {variables}* and "
        f"the files that they name (set here: {names}{needed})",
        trouble="credentials",
    )


def _certificates(address: StoreAddress) -> str:
    """Return the CA certificates to trust in addition to the system's, as PEM. Raises ConfigError."""
    places, source = address.authorities, "the address"
    if not places and address.scheme == "s3" and (bundle := ca_bundle()):
        places, source = (bundle,), "AWS_CA_BUNDLE or the profile's ca_bundle"
    found = []
    for place in places:
        try:
            path = Path(place).expanduser()
            files = [file for file in path.iterdir() if file.is_file()] if path.is_dir() else [path]
            text = "\n".join(file.read_text("ascii", "ignore") for file in files)
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
        except (OSError, ValueError, RuntimeError):
            raise ConfigError(f"{source} names {place}, which has no readable certificates in PEM format") from None
        found.append(text)
    return "\n".join(found)
