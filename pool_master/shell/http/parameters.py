"""Reads the parameters of XenServer's own requests: a value that nobody knows is refused, not taken for another."""

import re
from typing import Final

from starlette.requests import Request

from pool_master.core.schema.ranges import validate_number
from shared.protocol.ranges import Range
from shared.xenapi.errors import InvalidValue

_FLAGS: Final = {"": False, "false": False, "true": True}
_NUMBER: Final = re.compile(r"-?[0-9]{1,30}")


def is_set(request: Request, name: str, *, default: bool = False) -> bool:
    """Return whether a parameter is true.

    Raises:
        InvalidValue: it is neither true nor false.
    """
    text = request.query_params.get(name)
    if text is None:
        return default
    if text.lower() not in _FLAGS:
        raise InvalidValue(name, text)
    return _FLAGS[text.lower()]


def number(request: Request, name: str, valid: Range) -> int:
    """Return a parameter's whole number, 0 if it is not there.

    Raises:
        InvalidValue: it is not an integer in the range.
    """
    text = request.query_params.get(name, "0")
    if not _NUMBER.fullmatch(text):
        raise InvalidValue(name, text)
    validate_number(name, int(text), valid)
    return int(text)
