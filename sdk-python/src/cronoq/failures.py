"""The code and details by which programs tell failures apart."""

from __future__ import annotations

from typing import Any

import msgspec

from ._codec.payload import JSON_TYPE, JsonCodec
from ._codec.text_bytes import BASE64_MARK, avoiding_text

CODE_MAX = 256
DETAILS_BYTES_MAX = 4096
_JSON = JsonCodec(strict=True)


class FailureInfo(msgspec.Struct, frozen=True, gc=False):
    """The code and details that a handler gave its failure.

    Attributes:
        code: Names the kind of failure, such as `out_of_stock`; empty if there are only details.
        details_json: The details as JSON; empty if there are none.
    """

    code: str = ""
    details_json: bytes = b""

    @property
    def details(self) -> Any:
        """The details, decoded; None if there are none."""
        return self.details_as(Any)

    def details_as(self, as_type: Any) -> Any:
        """Returns the details as a value of this type.

        Raises:
            PayloadError: They do not match it.
        """
        if as_type is bytes:  # The codec would return the JSON text.
            return bytes(self.details_as(bytearray))
        return _JSON.decode(self.details_json or b"null", JSON_TYPE + BASE64_MARK, as_type)


def make_failure(code: object, details: Any) -> tuple[FailureInfo | None, str]:
    """Returns a failure as a server keeps it, and a note for the message if details were dropped.

    The server's limits apply here too, so that a step's error is the same before and on replay.
    """
    raw, problem = b"", ""
    if details is not None:
        try:
            # Inside a list, since the codec would pass bytes on as they are.
            with avoiding_text():
                raw = msgspec.json.format(_JSON.encode([details])[0], indent=-1)[1:-1]
        except Exception as error:  # noqa: BLE001 - encoding runs the value's own code
            problem = f"they cannot be encoded: {error.__cause__ or error}"
    if len(raw) > DETAILS_BYTES_MAX:
        raw, problem = b"", f"they have {len(raw)} bytes, and the limit is {DETAILS_BYTES_MAX}"
    # A member of an enum that derives from `str` stands for its value.
    text = str.__str__(code) if isinstance(code, str) else "" if code is None else str(code)
    text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    text = text.replace("\0", "\ufffd")[:CODE_MAX]
    note = problem and f"\nits details were dropped: {problem}"
    return FailureInfo(text, raw) if text or raw else None, note
