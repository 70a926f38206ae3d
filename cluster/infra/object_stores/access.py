"""What the environment of a process adds to a URI: the server, the identity, and how objects are encrypted.

Another process may stand in for this one only if it has the same. Settings are compared by salted hashes, so no secret
leaves a process. The role of a machine is in no setting: where neither process names an identity, each uses its own.
"""

from __future__ import annotations

import hmac
import os
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from .address import parse_address
from .aws_credentials import profile_in_use
from .client import VARIABLE_PREFIXES, endpoint_of

_SERVER_VARIABLES = {
    "gs": ("CLOUD_STORAGE_EMULATOR_ENDPOINT",),
    "az": ("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ENDPOINT", "AZURE_STORAGE_USE_EMULATOR"),
}
# By parts of their names, since obstore knows most settings under several.
_OF_OBJECTS = re.compile("ENCRYPTION|_SSE_|PAYER")
_OF_IDENTITY = re.compile("KEY|SECRET|TOKEN|CREDENTIAL|PROFILE|ROLE_ARN|ACCOUNT|_ID$|SIGNATURE|_SAS|_CLI$|SSO_")
_GOOGLES_FILES = ("GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH")
GOOGLES_USUAL_FILE = "~/.config/gcloud/application_default_credentials.json"


class UriAccess(NamedTuple):
    """How a process reaches a URI. `settings`: the hash of each, by its name."""

    server: str
    salt: bytes
    settings: dict[str, bytes]

    @classmethod
    def to(cls, uri: str, salt: bytes = b"") -> UriAccess:
        """Return that of this process."""
        salt = salt or secrets.token_bytes(16)
        server, settings = _environment_of(uri)
        hashes = {name: hmac.digest(salt, os.fsencode(value), "sha256") for name, value in settings.items()}
        return cls(server, salt, hashes)

    def differences(self, other: UriAccess) -> list[str]:
        """Return the names of the settings that differ. Both must have the same salt."""
        return sorted({name for name, _ in self.settings.items() ^ other.settings.items()})


def _environment_of(uri: str) -> tuple[str, dict[str, str]]:
    address = parse_address(uri)
    if address is None:
        return "", _variables("az") if uri.startswith(("abfs://", "abfss://")) else {}  # pyarrow's client
    server, settings = endpoint_of(address), _variables(address.scheme)
    if address.scheme != "s3":
        server += " ".join(os.environ.get(name, "") for name in _SERVER_VARIABLES[address.scheme])
    if address.keys or address.is_anonymous:
        return server, {name: value for name, value in settings.items() if _OF_OBJECTS.search(name)}
    if address.scheme == "s3":
        named = profile_in_use().items()
        settings |= {f"{name} of the profile": value for name, value in named if _OF_IDENTITY.search(name.upper())}
    elif address.scheme == "gs":  # one path may have another identity on each machine
        files = {name: settings[name] for name in _GOOGLES_FILES if name in settings}
        for name, path in (files or {GOOGLES_USUAL_FILE: GOOGLES_USUAL_FILE}).items():
            with suppress(OSError, RuntimeError):
                settings[name] = os.fsdecode(Path(path).expanduser().read_bytes().strip())
    return server, settings


def _variables(scheme: str) -> dict[str, str]:
    own = ((name, value) for name, value in os.environ.items() if value and name.startswith(VARIABLE_PREFIXES[scheme]))
    return {name: value for name, value in own if _OF_OBJECTS.search(name) or _OF_IDENTITY.search(name)}
