"""Hands obstore the credentials, the region and the profile that botocore finds.

botocore is the core of boto3 and of AWS's command line. It is imported lazily, because that is slow.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

_LOOK_AGAIN = timedelta(minutes=1)  # so soon a node picks up rotated keys
_OBSTORES_MARGIN = timedelta(minutes=5)  # it asks again this long before the expiry that it is given

_PROFILE_FAILED = "the profile has provided none: `aws sts get-caller-identity` shows why; SSO needs `aws sso login`"
_FAILED = {  # by botocore's name of the source
    "env": "AWS_ACCESS_KEY_ID lacks its AWS_SECRET_ACCESS_KEY, or AWS_CREDENTIAL_EXPIRATION has passed",
    "assume-role-with-web-identity": "the web identity has provided none: check its token file and its role",
    "container-role": "the container's role has provided none: AWS_CONTAINER_CREDENTIALS_FULL_URI must be https, or "
    "name this machine or its agent",
    "iam-role": "the machine's role has provided none",
}
SOURCE_FAILURES = (_PROFILE_FAILED, *_FAILED.values())


class NoAwsKeys(Exception):
    """No source has credentials, or one has failed: then `why` is one of `SOURCE_FAILURES`.

    obstore passes on only the text of an exception, so the text includes the class name.
    """

    def __init__(self, why: str = "") -> None:
        super().__init__(f"{type(self).__name__} {why}")


def aws_options(keys: tuple[str, str] | None = None) -> dict[str, Any]:
    """Return the credential and region arguments for `S3Store`. `keys` (id and secret) overrides all other sources."""
    fixed = _keys_of_environment() if keys is None else _for_obstore(*keys)
    return {
        "credential_provider": _PROVIDER if fixed is None else lambda: fixed,
        "region": _setting("region") or "us-east-1",  # else obstore would take an empty variable for a region
    }


def sends_checksums() -> bool:
    """Return whether uploads have a checksum, as in AWS's tools. botocore knows this setting only since 1.36."""
    setting = os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION") or _profile().get("request_checksum_calculation", "")
    return setting.lower() != "when_required"


def profile_endpoint() -> str:
    """Return the server for S3 that the profile names; "" if it names none, or its credentials are not used."""
    profile = profile_in_use()
    if not profile or _setting("ignore_configured_endpoint_urls"):
        return ""
    own = _files().get("services", {}).get(profile.get("services"), {}).get("s3") or {}
    return str((own if "endpoint_url" in own else profile).get("endpoint_url", ""))


def profile_in_use() -> dict[str, str]:
    """Return the settings of the profile; none if variables have the keys instead."""
    return {} if os.environ.get("AWS_ACCESS_KEY_ID") else _profile()


def profile_hash() -> int:
    """Return a number that changes when any profile does: one may take its keys from another."""
    return hash(repr(_files()))


def ca_bundle() -> str:
    """Return the file of certificates that AWS's own tools would trust; "" if none is named."""
    return os.environ.get("AWS_CA_BUNDLE") or _profile().get("ca_bundle", "")


class _Provider:
    """Gives all clients of a process their keys, so that a role is assumed once, with one MFA code."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._credentials: Any = None
        self._source = ""
        self._settings: object = None  # with which they were found
        self._until = datetime.min.replace(tzinfo=UTC)

    def __call__(self) -> dict[str, Any]:
        """Raises NoAwsKeys."""
        with self._lock:
            try:
                if keys := self._current_keys():
                    return keys
                why = ""
            except Exception:  # it is not chained, since it may quote secrets
                self._credentials, why = None, _FAILED.get(self._source, _PROFILE_FAILED)
        raise NoAwsKeys(why)

    def _current_keys(self) -> dict[str, Any] | None:
        now = datetime.now(UTC)
        settings = profile_hash(), {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
        is_due = not now < self._until <= now + _LOOK_AGAIN  # also if the clock was set back
        if self._credentials is None or settings != self._settings or (is_due and not _expires(self._credentials)):
            self._credentials, self._settings = self._search(), settings
        if self._credentials is None:
            return None
        if is_due:
            self._until = now + _LOOK_AGAIN
        keys = self._credentials.get_frozen_credentials()  # botocore renews those that expire
        ends_soon = _expires(self._credentials) and self._credentials.refresh_needed(2 * _LOOK_AGAIN.total_seconds())
        expires_at = now if ends_soon else self._until + _OBSTORES_MARGIN  # `now`: obstore asks for each request
        return _for_obstore(keys.access_key, keys.secret_key, keys.token, expires_at)

    def _search(self) -> Any:
        """Ask botocore's sources one by one, so that a failure can name its source."""
        self._source = ""
        session = _session(makes_requests=True)
        sources = session.get_component("credential_provider")
        if session.profile:  # who names a profile does not mean the machine's role
            sources.remove("iam-role")
        for source in sources.providers:
            self._source = source.METHOD
            if (found := source.load()) is not None:
                return found
        return None


_PROVIDER = _Provider()


def _keys_of_environment() -> dict[str, Any] | None:
    """Return the keys in variables, unless they expire. A client keeps them, whatever the program sets later."""
    from botocore.credentials import EnvProvider

    with suppress(Exception):  # the provider meets the same failure, and names it
        if (found := EnvProvider().load()) is not None and not _expires(found):
            return _for_obstore(found.access_key, found.secret_key, found.token)
    return None


def _expires(credentials: Any) -> bool:
    from botocore.credentials import RefreshableCredentials

    return isinstance(credentials, RefreshableCredentials)


def _for_obstore(key: str, secret: str, token: str | None = None, expires_at: datetime | None = None) -> dict[str, Any]:
    return {"access_key_id": key, "secret_access_key": secret, "token": token or None, "expires_at": expires_at}


def _session(*, makes_requests: bool = False) -> Any:
    """Return a new session, in which AWS_REGION counts, and an empty variable does not, as Compose and CI pass them."""
    from botocore.session import Session

    changed = {}
    for name, (key, variables, default, convert) in Session.SESSION_VARIABLES.items():
        usual = [variables] if isinstance(variables, str) else list(variables or ())
        own = ["AWS_REGION", *usual] if name == "region" else usual
        if (own := [variable for variable in own if os.environ.get(variable) != ""]) != usual:
            changed[name] = key, own, default, convert
    return Session(changed, include_builtin_handlers=makes_requests)


# A profile that is missing or malformed has no settings. The provider reports it, if its keys are needed.


def _setting(name: str) -> Any:
    from botocore.exceptions import BotoCoreError

    with suppress(BotoCoreError):
        return _session().get_config_variable(name)
    return None


def _profile() -> dict[str, str]:
    from botocore.exceptions import BotoCoreError

    with suppress(BotoCoreError):
        return {name: value for name, value in _session().get_scoped_config().items() if isinstance(value, str)}
    return {}


def _files() -> dict[str, Any]:
    from botocore.exceptions import BotoCoreError

    with suppress(BotoCoreError):
        return dict(_session().full_config)
    return {}
