"""Classifies obstore's errors and describes them in plain words.

The original errors may quote signed URLs or anything that the server echoed, so they are never chained. Only the HTTP
status, the error code and the name of a missing permission are taken from their text.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from .aws_credentials import SOURCE_FAILURES, NoAwsKeys
from .store import Trouble

_STATUS = re.compile(r"(?:status |\()code: (\d{3})")
_CODE = re.compile(r"(?:<Code>|code: \")((?:KMS\.|X)?[A-Z][a-z][A-Za-z]{2,48})[<\"]")
_TOKEN_REQUEST = re.compile(r"token request|TokenRequest|/oauth2/")
_NO_KEY = ("NoSuchKey", "BlobNotFound")
_ARCHIVED = ("InvalidObjectState", "BlobArchived")
_NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")
_BAD_KEYS = (
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "InvalidToken",
    "InvalidSecurity",
    "AuthenticationFailed",
)
_WRONG_REGION = re.compile(r"BareRedirect|AuthorizationHeaderMalformed|PermanentRedirect")
_WHY_UNREACHABLE = {
    "ConnectionRefused": "the connection was refused",
    "dns error": "its host name is unknown",
    "InvalidCertificate": "its TLS certificate is not trusted (name its authority by SSL_CERT_FILE, or AWS_CA_BUNDLE)",
    "TimedOut": "it did not answer in time",
    "BadScheme": "its endpoint is not https",
}
_VERBS = {"get": "read", "put": "write", "list": "list", "remove": "remove"}
_BAD_KEYS_OF_GARAGE = re.compile(r"Forbidden: (Invalid signature|No such key)")
_CLOCK = re.compile(r"RequestTimeTooSkewed|Request date header too (old|far)|Date is too old")
_CHECKSUM = re.compile(r"x-amz-checksum-|Content-MD5")
_NEEDS_CHECKSUM = (
    "has Object Lock on this bucket, and so wants checksums: the cold tier needs a bucket without it; for backups and "
    "exports, unset AWS_REQUEST_CHECKSUM_CALCULATION"
)
_REFUSES_CHECKSUM = (
    "refuses the checksum of an upload: if it knows none, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required"
)
_KMS_RIGHT = re.compile(r"\bkms:[A-Z][A-Za-z]{2,48}\b")
_NO_RIGHT = ("AccessDenied", "AuthorizationPermissionMismatch")
_NO_RIGHT_IN_AZURES_BATCH = "not authorized to perform this operation using this permission"
# Refusals that granting a permission would not fix, keyed by a phrase in the server's response.
_WHY_REFUSED = {
    "service control policy": "a service control policy forbids it",
    "resource control policy": "a resource control policy forbids it",
    "VPC endpoint policy": "the policy of the VPC endpoint forbids it",
    "permissions boundary": "a permissions boundary forbids it",
    "session policy": "the policy of the session forbids it",
    "explicit deny": "a policy denies it explicitly",
    "Cloud KMS": "the bucket's KMS key can't be used",
    "object lock": "the object is locked",
    "quota is reached": "the bucket's quota is used up",
    "<Code>AuthorizationFailure<": "check the network rules of the account, and the scope of a SAS key",
}


class Diagnosis(NamedTuple):
    """Why a request failed.

    `what` completes the sentence "the object store ...". `status` is the HTTP status, or 0 if there is none.
    `is_missing` means that the bucket exists but the key does not. `is_archived`: the object can't be read until it is
    fetched from a class such as Glacier.
    """

    trouble: Trouble
    what: str
    status: int = 0
    is_missing: bool = False
    is_archived: bool = False


NO_CREDENTIALS = Diagnosis(
    "credentials",
    "needs credentials: there are none in the environment or in a profile, and no role has provided any",
)
OTHER_REGION = Diagnosis("no bucket", "has this bucket in another region: set cold.region, or ?region= in an address")


def diagnose(kind: str, error: BaseException) -> Diagnosis:
    """Return the cause of an error of obstore. `kind`: get, put, list or remove."""
    text, verb = f"{type(error).__name__}: {error}", _VERBS[kind]
    status = int(found[1]) if (found := _STATUS.search(text)) else 0
    code = found[1] if (found := _CODE.search(text)) else ""
    answer = " ".join(filter(None, [f"HTTP {status}" if status else "", code]))
    # A bare 404 may come from a proxy, or a wrong endpoint. Azure's answer to a removal has no code.
    if kind in ("get", "remove") and (code in _NO_KEY or 'reason: "The specified blob does not exist' in text):
        return Diagnosis("failed", "has no such object", status, is_missing=True)
    if kind == "get" and (status == 412 or type(error).__name__ == "PreconditionError"):
        return Diagnosis("failed", "has another object there by now: it was replaced while it was read", 412)
    if NoAwsKeys.__name__ in text or _TOKEN_REQUEST.search(text):
        why = next((why for why in SOURCE_FAILURES if why in text), "")
        return Diagnosis("credentials", f"needs credentials: {why}") if why else NO_CREDENTIALS
    if _WRONG_REGION.search(text):
        return OTHER_REGION
    if answer:
        trouble, what = _refusal(verb, status, code, text)
        return Diagnosis(trouble, f"{what} ({answer})", status, is_archived=code in _ARCHIVED)
    if "HttpError" in text or "reqwest" in text:
        why = next((why for sign, why in _WHY_UNREACHABLE.items() if sign in text), "the connection failed")
        return Diagnosis("away", f"can't be reached: {why}")
    if "EmptySegment" in text or "BadSegment" in text:
        return Diagnosis("failed", "has a key there with a control character, or with a part that is empty, . or ..")
    return Diagnosis("failed", f"failed to {verb}: its answer was not understood")


def _refusal(verb: str, status: int, code: str, text: str) -> tuple[Trouble, str]:
    if code in _NO_BUCKET:
        return "no bucket", "has no such bucket"
    if code in _ARCHIVED:
        return "failed", f"refuses to {verb}: the object is archived"
    if verb == "write" and status in (400, 501) and _CHECKSUM.search(text):
        return "failed", _NEEDS_CHECKSUM if "Object Lock" in text else _REFUSES_CHECKSUM
    if _CLOCK.search(text):
        return "failed", f"refuses to {verb}: the clock of this machine differs too much from its own"
    if code in _BAD_KEYS or status == 401 or _BAD_KEYS_OF_GARAGE.search(text):
        return "credentials", "does not accept the credentials"
    if status == 403 or code in _NO_RIGHT:
        if right := _KMS_RIGHT.search(text):
            return "failed", f"refuses to {verb}: the right {right[0]} on the bucket's KMS key is missing"
        if why := next((why for sign, why in _WHY_REFUSED.items() if sign in text), ""):
            return "failed", f"refuses to {verb}: {why}"
        if code in _NO_RIGHT or _NO_RIGHT_IN_AZURES_BATCH in text:
            return "denied", f"denies the right to {verb}"
        return "failed", f"refuses to {verb}" + ("" if code else " and gives no reason; so may a proxy before it")
    if status == 429 or code in ("SlowDown", "SlowDownRead", "SlowDownWrite", "ServerBusy"):
        return "throttled", "is throttling requests"
    return "away" if status >= 500 and status != 501 else "failed", f"failed to {verb}"
