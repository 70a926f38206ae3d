"""AWS credential sources that obstore does not support: profiles, and some container endpoints."""

from __future__ import annotations

import configparser
import ipaddress
import json
import os
import re
import shlex
import subprocess
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

# If any of these variables is set, obstore finds the credentials itself, and they take precedence over the profile.
_SOURCES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_SKIP_SIGNATURE",
)
_CONFIG_FILE = "AWS_CONFIG_FILE", "~/.aws/config"
_CREDENTIALS_FILE = "AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"
_CONTAINER_URI = "AWS_CONTAINER_CREDENTIALS_FULL_URI"
_CONTAINER_HOSTS = ("localhost", "169.254.170.2", "169.254.170.23", "fd00:ec2::23")  # the agents of ECS and EKS
# obstore refreshes credentials five minutes before they expire, so a node picks up rotated keys within a minute.
_CREDENTIALS_TTL = timedelta(minutes=6)
_CONTAINER_TIMEOUT_S = 5.0
_PROGRAM_TIMEOUT_S = 60.0
_BAD_ANSWER = (OSError, ValueError, LookupError, TypeError)

_CONTAINER_FAILED = f"{_CONTAINER_URI} has provided none"
_CONTAINER_UNSAFE = f"{_CONTAINER_URI} must be https, or name this machine or the agent of its containers"
_PROGRAM_FAILED = "the credential_process of the profile has provided none"
_SSO_FAILED = "`aws configure export-credentials` has provided none: run `aws sso login`"
_BOTO3_FAILED = "boto3 has provided none for the profile: `aws sts get-caller-identity` shows why"
# Settings of a profile that only boto3 understands. They take precedence over its keys.
_NEEDS_BOTO3 = {
    name: f"the profile has {name}, which needs boto3: `pip install boto3`"
    for name in ("source_profile", "credential_source", "login_session", "role_arn")
}
SOURCE_FAILURES = (
    _CONTAINER_FAILED,
    _CONTAINER_UNSAFE,
    _PROGRAM_FAILED,
    _SSO_FAILED,
    _BOTO3_FAILED,
    *_NEEDS_BOTO3.values(),
)


class NoAwsKeys(Exception):
    """A credential source failed. `why` is one of `SOURCE_FAILURES`.

    obstore passes on only the text of an exception, so the text includes the class name.
    """

    def __init__(self, why: str = "") -> None:
        super().__init__(f"{type(self).__name__} {why}")


def aws_options(keys: tuple[str, str] | None = None) -> dict[str, Any]:
    """Return the credential and region arguments for `S3Store`. `keys` (id and secret) overrides all other sources."""
    profile, options = _profile(), dict[str, Any]()
    if "region" in profile and not os.environ.get("AWS_REGION") and not os.environ.get("AWS_DEFAULT_REGION"):
        options["region"] = profile["region"]
    if keys is not None:  # use a provider, or obstore would combine the keys with the environment's session token
        given = {"access_key_id": keys[0], "secret_access_key": keys[1], "token": None, "expires_at": None}
        return options | {"credential_provider": lambda: given}
    return options if any(map(os.environ.get, _SOURCES)) else options | _source(profile)


def profile_endpoint() -> str:
    """Return the server for S3 that the profile names; "" if it names none, or its credentials are not used."""
    profile = profile_in_use()
    ignored = os.environ.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") or profile.get(
        "ignore_configured_endpoint_urls", ""
    )
    if ignored.lower() == "true":
        return ""
    nested = _section(*_CONFIG_FILE, f"services {profile['services']}").get("s3", "") if "services" in profile else ""
    own = re.search(r"^endpoint_url *= *(\S+)", nested, re.MULTILINE)
    return own[1] if own else profile.get("endpoint_url", "")


def profile_in_use() -> dict[str, str]:
    """Return the settings of the profile; none if variables provide the credentials instead."""
    return {} if any(map(os.environ.get, (*_SOURCES, _CONTAINER_URI))) else _profile()


def profile_hash() -> int:
    """Return a number that changes when the profile does."""
    return hash(frozenset(_profile().items()))


def ca_bundle() -> str:
    """Return the file of certificates that AWS's own tools would trust; "" if none is named."""
    return os.environ.get("AWS_CA_BUNDLE") or _profile().get("ca_bundle", "")


def _source(profile: dict[str, str]) -> dict[str, Any]:
    """Return the options for the credential source that the user has configured.

    Without a source, obstore falls back to the machine's role. That must never happen if the user has named a source.
    """
    if os.environ.get(_CONTAINER_URI):  # obstore supports this variable only together with a token file
        has_file = os.environ.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
        return {} if has_file else {"credential_provider": _from_container}
    has_web_identity = "web_identity_token_file" in profile and "role_arn" in profile
    if not has_web_identity and (setting := next((name for name in _NEEDS_BOTO3 if name in profile), "")):
        return {"credential_provider": _from_boto3(setting)}
    if "aws_access_key_id" in profile:
        return {"credential_provider": _from_profile}
    if "credential_process" in profile:
        return {"credential_provider": lambda: _from_process(profile["credential_process"], _PROGRAM_FAILED)}
    if has_web_identity:
        names = ("web_identity_token_file", "role_arn", "role_session_name")
        return {name: profile[name] for name in names if name in profile}
    if "sso_account_id" in profile:
        return {"credential_provider": lambda: _from_process("aws configure export-credentials", _SSO_FAILED)}
    no_metadata = os.environ.get("AWS_PROFILE") or os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true"
    return {"credential_provider": _from_profile} if no_metadata else {}


def _from_boto3(setting: str) -> Callable[[], Any]:
    @cache
    def provider() -> Any:
        from obstore.auth.boto3 import Boto3CredentialProvider

        return Boto3CredentialProvider(ttl=_CREDENTIALS_TTL)

    def credentials() -> Any:
        try:
            return provider()()
        except Exception as error:  # it is not chained, since it may quote secrets
            why = _NEEDS_BOTO3[setting] if isinstance(error, ImportError) else _BOTO3_FAILED
        raise NoAwsKeys(why)

    return credentials


def _from_container() -> dict[str, Any]:
    with suppress(*_BAD_ANSWER, HTTPException):
        url = urlsplit(os.environ[_CONTAINER_URI])
        if url.scheme != "https" and not (url.scheme == "http" and _is_local_agent(url.hostname or "")):
            raise NoAwsKeys(_CONTAINER_UNSAFE)
        token = os.environ.get("AWS_CONTAINER_AUTHORIZATION_TOKEN")
        # These classes ignore proxies and redirects, which could leak the token.
        kind = HTTPSConnection if url.scheme == "https" else HTTPConnection
        with closing(kind(url.netloc, timeout=_CONTAINER_TIMEOUT_S)) as connection:
            path = f"{url.path or '/'}?{url.query}".removesuffix("?")
            connection.request("GET", path, headers={"Authorization": token} if token else {})
            return _decoded(connection.getresponse().read(1 << 16))
    raise NoAwsKeys(_CONTAINER_FAILED)


def _is_local_agent(host: str) -> bool:
    with suppress(ValueError):
        return host in _CONTAINER_HOSTS or ipaddress.ip_address(host).is_loopback
    return False


def _from_process(command: str, failure: str) -> dict[str, Any]:
    with suppress(*_BAD_ANSWER, subprocess.SubprocessError):
        done = subprocess.run(
            shlex.split(command), stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=_PROGRAM_TIMEOUT_S
        )
        return _decoded(done.stdout)
    raise NoAwsKeys(failure)


def _decoded(answer: bytes) -> dict[str, Any]:
    found = dict(json.loads(answer))
    ends = found.get("Expiration")
    return {
        "access_key_id": found["AccessKeyId"],
        "secret_access_key": found["SecretAccessKey"],
        "token": found.get("SessionToken") or found.get("Token"),
        "expires_at": datetime.fromisoformat(ends).astimezone(UTC) if ends else datetime.now(UTC) + _CREDENTIALS_TTL,
    }


def _from_profile() -> dict[str, Any]:
    profile = _profile()
    if "aws_access_key_id" not in profile or "aws_secret_access_key" not in profile:
        raise NoAwsKeys
    return {
        "access_key_id": profile["aws_access_key_id"],
        "secret_access_key": profile["aws_secret_access_key"],
        "token": profile.get("aws_session_token"),
        "expires_at": datetime.now(UTC) + _CREDENTIALS_TTL,
    }


def _profile() -> dict[str, str]:
    name = os.environ.get("AWS_PROFILE") or "default"
    settings = _section(*_CONFIG_FILE, name if name == "default" else f"profile {name}")
    return settings | _section(*_CREDENTIALS_FILE, name)


def _section(variable: str, usual_file: str, name: str) -> dict[str, str]:
    parser = configparser.RawConfigParser(strict=False)
    with suppress(configparser.Error, ValueError, RuntimeError):  # these errors may quote secrets from the file
        parser.read(Path(os.environ.get(variable) or usual_file).expanduser())
        return dict(parser.items(name))
    return {}
