"""Parses query parameters for XenServer's HTTP handlers, and rejects unknown values."""

import re
from typing import Final

from starlette.requests import Request

from pool_master.core.schema.ranges import validate_number
from shared.limits.ranges import Range
from shared.xenapi.errors import InvalidValue

_FLAGS: Final = {"": False, "false": False, "true": True}
_NUMBER: Final = re.compile(r"-?[0-9]{1,30}")


def bool_parameter(request: Request, name: str, *, default: bool = False) -> bool:
    """Return a boolean query parameter: `default` if it is absent, and False if empty.

    Raises:
        InvalidValue: the value is not "true", "false" or "", ignoring case.
    """
    text = request.query_params.get(name)
    if text is None:
        return default
    if text.lower() not in _FLAGS:
        raise InvalidValue(name, text)
    return _FLAGS[text.lower()]


def int_parameter(request: Request, name: str, valid: Range) -> int:
    """Return an integer query parameter, which defaults to 0.

    Raises:
        InvalidValue: the value is not an integer in the range.
    """
    text = request.query_params.get(name, "0")
    if not _NUMBER.fullmatch(text):
        raise InvalidValue(name, text)
    validate_number(name, int(text), valid)
    return int(text)
