"""Keys and region in `~/.aws/credentials` and `~/.aws/config`, which obstore does not read."""

from __future__ import annotations

import configparser
import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

# Variables by which obstore finds credentials itself. They come first, as in the cloud's own tools.
_SOURCES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_SKIP_SIGNATURE",
)
_REREAD = timedelta(minutes=6)  # obstore asks again five minutes before the end: so keys may change while a node runs


class NoAwsKeys(Exception):
    """The profile has no keys."""


def profile_options() -> dict[str, Any]:
    """Return the arguments of `S3Store` that come from the profile `AWS_PROFILE`, or the default one."""
    profile, options = _profile(), dict[str, Any]()
    if "region" in profile and not os.environ.get("AWS_REGION") and not os.environ.get("AWS_DEFAULT_REGION"):
        options["region"] = profile["region"]
    # Without a provider obstore asks the machine's metadata service: never in place of a profile that the user named.
    no_metadata = os.environ.get("AWS_PROFILE") or os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true"
    if not any(map(os.environ.get, _SOURCES)) and ("aws_access_key_id" in profile or no_metadata):
        options["credential_provider"] = _keys
    return options


def _keys() -> dict[str, Any]:
    profile = _profile()
    if "aws_access_key_id" not in profile or "aws_secret_access_key" not in profile:
        raise NoAwsKeys(NoAwsKeys.__name__)
    return {
        "access_key_id": profile["aws_access_key_id"],
        "secret_access_key": profile["aws_secret_access_key"],
        "token": profile.get("aws_session_token"),
        "expires_at": datetime.now(UTC) + _REREAD,
    }


def _profile() -> dict[str, str]:
    name = os.environ.get("AWS_PROFILE") or "default"
    found: dict[str, str] = {}
    for variable, file, section in (
        ("AWS_CONFIG_FILE", "~/.aws/config", name if name == "default" else f"profile {name}"),
        ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials", name),
    ):
        parser = configparser.RawConfigParser(strict=False)
        with suppress(configparser.Error, ValueError, RuntimeError):  # their texts quote the file's lines
            parser.read(Path(os.environ.get(variable) or file).expanduser())
            found.update(parser.items(section))
    return found
