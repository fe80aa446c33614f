"""Finds the cause in an error of obstore.

obstore has one class for most errors, and its first line often says only "error sending request".
The cause is in the server's response, or in the details that follow.
"""

import re
from enum import Enum, auto
from typing import NamedTuple

from kvnode.base.text.log_text import hide_passwords

_TRANSIENT_CODE = re.compile(
    "408|429|5(?!01)..|RequestTimeout|SlowDown|InternalError|ServiceUnavailable"
)
_COLD_CODES = {"InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"}
_NO_BUCKET_CODES = {"NoSuchBucket", "ContainerNotFound"}
_SETUP_FAULTS = {
    "169.254.169.254": "there are no credentials, and the cloud's metadata service gave none; set "
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "UnknownIssuer": "the server's certificate is signed by an unknown CA; set SSL_CERT_FILE to "
    "the CA's certificate",
    "NotValidForName": "the server's certificate is for another host name",
    "InvalidContentType": "the server does not speak TLS; check AWS_ENDPOINT_URL",
    "BadScheme": "AWS_ENDPOINT_URL needs https://, or http:// unless AWS_ALLOW_HTTP is false",
    "BareRedirect": "the bucket is in another region; set AWS_REGION",
}
_NETWORK_FAULTS = {
    "TimedOut": "timed out: the server has stopped answering",
    "IncompleteMessage": "the server closed the connection",
    "MissingEtag": "the server did not confirm the upload",
}


class Failure(Enum):
    TRANSIENT = auto()
    """Another attempt may succeed."""
    PERMANENT = auto()
    MISSING = auto()
    """The bucket exists, but the file does not."""
    COLD = auto()
    """The file is in cold storage."""


class FailureCause(NamedTuple):
    """One line for the user, and the kind of the failure."""

    text: str
    kind: Failure


def cause_of(error: Exception) -> FailureCause:
    summary, _, details = hide_passwords(" ".join(str(error).split())).partition(" Debug source:")
    # A response with status 200 may have an error too: in its body, or for one file of a removal.
    codes = set(re.findall(r"(?:code: |<Code>)(\w+)", summary))
    kind = Failure.PERMANENT
    if isinstance(error, FileNotFoundError) and not codes & _NO_BUCKET_CODES:
        kind = Failure.MISSING
    elif codes & _COLD_CODES:
        kind = Failure.COLD
    elif any(map(_TRANSIENT_CODE.fullmatch, codes)):
        kind = Failure.TRANSIENT
    answer = re.findall(r"status code: \d+[\w ]*", summary)[:1]
    answer += re.findall(r"<(?:Code|Message)>([^<]{1,300})", summary)[:2]
    if answer:
        return FailureCause(f"the server answered with {': '.join(answer)}", kind)
    for faults, fault_kind in (_SETUP_FAULTS, kind), (_NETWORK_FAULTS, Failure.TRANSIENT):
        for sign, text in faults.items():
            if sign in details:
                return FailureCause(text, fault_kind)
    if invalid := re.search(r"InvalidCertificate\( (?:Other\w*\( )*+(\w+)", details):
        return FailureCause(f"the server's certificate is invalid: {invalid[1]}", kind)
    messages = re.findall(r'(?:message|error): "([^"]+)"', details)  # from the operating system
    text = ": ".join([summary, *messages[-1:]])
    return FailureCause(text, Failure.TRANSIENT if "HttpError" in details else kind)
