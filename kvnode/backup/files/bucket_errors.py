"""Finds the cause in an error of obstore.

obstore has one class for most errors, and its first line often says only "error sending request".
The cause is in the server's response, or in the details that follow.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from kvnode.base.text.log_text import hide_passwords

_TRANSIENT_STATUS = re.compile(r"408|429|5(?!01)..")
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
}


class FailureCause(NamedTuple):
    """One line for the user, and whether another attempt may succeed."""

    text: str
    is_transient: bool


def cause_of(error: Exception) -> FailureCause:
    summary, _, details = hide_passwords(" ".join(str(error).split())).partition(" Debug source:")
    if status := re.search(r"status code: (\d+)[\w ]*", summary):
        reasons = re.findall(r"<(?:Code|Message)>([^<]{1,300})", summary)
        return FailureCause(
            ": ".join([f"the server answered with {status[0]}", *reasons]),
            bool(_TRANSIENT_STATUS.fullmatch(status[1])) or "RequestTimeout" in reasons,
        )
    for faults, is_transient in (_SETUP_FAULTS, False), (_NETWORK_FAULTS, True):
        for sign, text in faults.items():
            if sign in details:
                return FailureCause(text, is_transient)
    if invalid := re.search(r"InvalidCertificate\( (?:Other\w*\( )*(\w+)", details):
        return FailureCause(
            f"the server's certificate is invalid: {invalid[1]}", is_transient=False
        )
    messages = re.findall(r'(?:message|error): "([^"]+)"', details)  # from the operating system
    return FailureCause(": ".join([summary, *messages[-1:]]), is_transient="HttpError" in details)
