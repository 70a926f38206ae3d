"""AWS credential sources that obstore does not support: profiles, and some container endpoints.

botocore, the core of boto3 and of AWS's command line, reads them. It is imported lazily, because that is slow.
"""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from typing import Any

# If any of these variables is set, obstore finds the credentials itself, and they take precedence over the profile.
_SOURCES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_SKIP_SIGNATURE",
)
_CONTAINER_URI = "AWS_CONTAINER_CREDENTIALS_FULL_URI"
_PROFILE_SOURCES = {
    *("aws_access_key_id", "credential_process", "sso_account_id", "login_session"),
    *("role_arn", "source_profile", "credential_source"),
}
# obstore refreshes credentials five minutes before they expire, so a node picks up rotated keys within a minute.
_CREDENTIALS_TTL = timedelta(minutes=6)

_CONTAINER_FAILED = f"{_CONTAINER_URI} has provided none: it must be https, or name this machine or its agent"
_PROFILE_FAILED = "the profile has provided none: `aws sts get-caller-identity` shows why; SSO needs `aws sso login`"
SOURCE_FAILURES = (_CONTAINER_FAILED, _PROFILE_FAILED)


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
    if any(map(os.environ.get, _SOURCES)):
        return options
    # Without a provider, obstore falls back to the machine's role. That must never happen if the user names a source.
    is_named = os.environ.get(_CONTAINER_URI) or os.environ.get("AWS_PROFILE") or profile.keys() & _PROFILE_SOURCES
    if is_named or _files() is None or os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        options["credential_provider"] = _Provider()
    return options


def profile_endpoint() -> str:
    """Return the server for S3 that the profile names; "" if it names none, or its credentials are not used."""
    profile = profile_in_use()
    ignored = os.environ.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") or profile.get(
        "ignore_configured_endpoint_urls", ""
    )
    if ignored.lower() == "true":
        return ""
    own = (_files() or {}).get("services", {}).get(profile.get("services"), {}).get("s3") or {}
    return str((own if "endpoint_url" in own else profile).get("endpoint_url", ""))


def profile_in_use() -> dict[str, str]:
    """Return the settings of the profile; none if variables provide the credentials instead."""
    return {} if any(map(os.environ.get, (*_SOURCES, _CONTAINER_URI))) else _profile()


def profile_hash() -> int:
    """Return a number that changes when the profile does."""
    return hash(frozenset(_profile().items()))


def ca_bundle() -> str:
    """Return the file of certificates that AWS's own tools would trust; "" if none is named."""
    return os.environ.get("AWS_CA_BUNDLE") or _profile().get("ca_bundle", "")


class _Provider:
    """Gives obstore the keys of the container or of the profile. Raises NoAwsKeys."""

    def __init__(self) -> None:
        self._renewing: Any = None  # credentials that renew themselves; all others are read anew each time

    def __call__(self) -> dict[str, Any]:
        from botocore.credentials import ContainerProvider, RefreshableCredentials

        in_container = bool(os.environ.get(_CONTAINER_URI))
        if not in_container and not _profile().keys() & _PROFILE_SOURCES:
            raise NoAwsKeys
        try:
            found = self._renewing or (ContainerProvider().load() if in_container else _profile_credentials())
            keys = found.get_frozen_credentials()
        except Exception:  # it is not chained, since it may quote secrets
            self._renewing = None
        else:
            self._renewing = found if isinstance(found, RefreshableCredentials) else None
            return {
                "access_key_id": keys.access_key,
                "secret_access_key": keys.secret_key,
                "token": keys.token,
                "expires_at": datetime.now(UTC) + _CREDENTIALS_TTL,
            }
        raise NoAwsKeys(_CONTAINER_FAILED if in_container else _PROFILE_FAILED)


def _profile_credentials() -> Any:
    from botocore.session import Session

    session = Session(profile=_profile_name())
    session.get_component("credential_provider").remove("iam-role")  # the machine's role
    return session.get_credentials()


def _profile_name() -> str:
    return os.environ.get("AWS_PROFILE") or "default"


def _profile() -> dict[str, str]:
    settings = (_files() or {}).get("profiles", {}).get(_profile_name(), {})
    return {name: value for name, value in settings.items() if isinstance(value, str)}


def _files() -> dict[str, Any] | None:
    """Return what AWS's two files of settings hold now; None if they are malformed."""
    from botocore.exceptions import ConfigParseError
    from botocore.session import Session

    try:
        return dict(Session(include_builtin_handlers=False).full_config)
    except ConfigParseError:  # its cause may quote secrets from the file
        return None
