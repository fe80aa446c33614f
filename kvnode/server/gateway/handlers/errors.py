"""The error that a handler raises to refuse a call. Status codes and texts are in `base/codes`."""

from kvnode.base.codes import NEAREST, STATUS, Code, Grpc
from kvnode.base.errors import CallerError


class Refused(CallerError):
    """Ends a call with a gRPC `status` and `text` instead of a response.

    Native clients receive `code` and `detail`. These default to the nearest code and to `text`.
    """

    def __init__(self, status: Grpc, text: str, code: Code | None = None, detail: str = "") -> None:
        self.status = status
        self.text = text
        self.code = NEAREST.get(status, Code.MALFORMED) if code is None else code
        self.detail = text if code is None else detail
        super().__init__(text)


def refusal(code: int, detail: str = "") -> Refused:
    """Return the error for a `Code`, with `detail` appended to its standard text."""
    status, text = STATUS[Code(code)]
    return Refused(status, f"{text}: {detail}" if detail else text, Code(code), detail)
