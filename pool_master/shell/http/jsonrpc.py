"""JSON-RPC: decodes calls and encodes results (docs/reference/xenapi.md#encodings).

- Version 2.0 is used if the request specifies it, and otherwise version 1.0.
- A request needs an ID, which the response repeats, because XenAPI has no notifications. Parameters
  are positional.
- A 2.0 success has no `error` member. A 2.0 failure is
  `{"code": 1, "message": CODE, "data": [parameters]}`. A 1.0 failure is the array of XenAPI's
  ErrorDescription.
- An invalid request gets a 2.0 error object and HTTP 200, because its version is unknown.
- Batches are rejected. XenAPI clients do not send them, and one waiting call would delay all other
  responses.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import orjson

from pool_master.core.schema.marshal import WireRecord
from pool_master.shell.http.calls import (
    INT64_MAX,
    INT64_MIN,
    NESTING_MAX,
    Call,
    Failure,
    JsonLike,
    Success,
    WireError,
    WireInt,
    format_datetime,
)
from pool_master.shell.http.streaming import Syntax

type RequestId = str | int | float | None

PARSE_ERROR: Final = -32700
INVALID_REQUEST: Final = -32600
INVALID_PARAMS: Final = -32602
# The error code of every XenAPI failure; the message is the XenAPI code.
XENAPI_FAILURE: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class JsonRequest:
    """A parsed call, with the request ID and the protocol version for its response."""

    call: Call
    request_id: RequestId
    is_version_2: bool


class JsonRpcError(WireError):
    """The request is invalid. `response` is the encoded error response for the client."""

    def __init__(self, code: int, text: str, *, request_id: RequestId = None) -> None:
        super().__init__(text)
        self.response: bytes = orjson.dumps(
            {"jsonrpc": "2.0", "error": {"code": code, "message": text}, "id": request_id}
        )


def parse(body: bytes) -> JsonRequest:
    """Parse the body of a JSON-RPC request. Each null in the parameters becomes "".

    Raises:
        JsonRpcError: the body is not a valid request, is a batch, or has no ID.
    """
    try:
        message = orjson.loads(body)
    except orjson.JSONDecodeError as error:
        raise JsonRpcError(PARSE_ERROR, f"Parse error: {error}") from error
    if isinstance(message, list):
        raise JsonRpcError(INVALID_REQUEST, "Invalid Request: batches are not accepted")
    if not isinstance(message, dict):
        raise JsonRpcError(INVALID_REQUEST, "Invalid Request: not an object")
    return _parse_request(message)


def _parse_request(message: dict[str, Any]) -> JsonRequest:
    request_id = message.get("id")
    if isinstance(request_id, bool) or not isinstance(request_id, str | int | float):
        raise JsonRpcError(INVALID_REQUEST, "Invalid Request: id must be a string or a number")
    version = message.get("jsonrpc", "1.0")
    if version not in ("1.0", "2.0"):
        raise JsonRpcError(
            INVALID_REQUEST, "Invalid Request: jsonrpc must be 2.0 or absent", request_id=request_id
        )
    method = message.get("method")
    if not isinstance(method, str) or not method:
        raise JsonRpcError(
            INVALID_REQUEST, "Invalid Request: method must be a string", request_id=request_id
        )
    parameters = message.get("params", [])
    if not isinstance(parameters, list):
        raise JsonRpcError(
            INVALID_PARAMS, "Invalid params: an array is expected", request_id=request_id
        )
    try:
        checked = [_normalize(parameter, 0) for parameter in parameters]
    except WireError as error:
        raise JsonRpcError(
            INVALID_PARAMS, f"Invalid params: {error}", request_id=request_id
        ) from error
    return JsonRequest(
        call=Call(method=method, parameters=checked),
        request_id=request_id,
        is_version_2=version == "2.0",
    )


def _normalize(value: Any, depth: int) -> JsonLike:
    """Return a parameter with each null replaced by ""; raise WireError if nested too deeply."""
    if depth > NESTING_MAX:
        raise WireError(f"values are nested deeper than {NESTING_MAX}")
    match value:
        case None:
            return ""
        case dict():
            return {key: _normalize(item, depth + 1) for key, item in value.items()}
        case list():
            return [_normalize(item, depth + 1) for item in value]
        case bool() | str() | int() | float():
            return value
        case _:
            raise AssertionError(f"JSON has no type {type(value).__name__}")


def encode_response(request: JsonRequest, outcome: Success | Failure) -> bytes:
    """Encode the outcome of a call in the request's version of JSON-RPC.

    A result of None becomes "". Lone surrogates are replaced, and integers that cannot be encoded
    are clamped to 64 bits.

    Raises:
        TypeError: the result cannot be encoded.
    """
    match outcome:
        case Success(value=value):
            # Void is encoded as the empty string on both transports.
            result = "" if value is None else value
            if request.is_version_2:
                return _dumps({"jsonrpc": "2.0", "result": result, "id": request.request_id})
            return _dumps({"result": result, "error": None, "id": request.request_id})
        case Failure(description=[code, *parameters]) if request.is_version_2:
            error = {"code": XENAPI_FAILURE, "message": code, "data": parameters}
            return _dumps({"jsonrpc": "2.0", "error": error, "id": request.request_id})
        case Failure(description=description):
            return _dumps({"result": None, "error": description, "id": request.request_id})


def encode_rejection(failure: Failure) -> bytes:
    """Encode a JSON-RPC 2.0 error, with a null ID, for a request that was not parsed."""
    placeholder = Call(method="", parameters=[])
    return encode_response(
        JsonRequest(call=placeholder, request_id=None, is_version_2=True), failure
    )


# Dates are passed to `_encode_special`, because orjson writes only the extended ISO format and
# XenAPI has its own. Subclasses are passed too, so that a record's cached encoding can be used.
_OPTIONS: Final = (
    orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_SUBCLASS | orjson.OPT_NON_STR_KEYS
)


def _dumps(message: Any) -> bytes:
    try:
        return orjson.dumps(message, default=_encode_special, option=_OPTIONS)
    except TypeError:
        # One unencodable string or integer must not fail the whole response. Other errors are
        # raised again.
        return orjson.dumps(_sanitize(message), default=_encode_special, option=_OPTIONS)


SYNTAX: Final = Syntax(_dumps, (b"[", b"]"), (b"{", b"}"), b",")


def _sanitize(value: Any) -> Any:
    """Return a value with lone surrogates replaced and integers clamped to 64 bits."""
    match value:
        case bool():
            return value
        case int():
            return max(INT64_MIN, min(value, INT64_MAX))
        case str():
            return value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        case dict():
            return {_sanitize(key): _sanitize(item) for key, item in value.items()}
        case list() | tuple():
            return [_sanitize(item) for item in value]
        case _:
            return value


def _encode_special(value: object) -> object:
    """Convert dates, records and other special types for orjson; cache a record's JSON."""
    if isinstance(value, datetime):
        return format_datetime(value)
    if isinstance(value, WireRecord):
        if value.json is None:
            value.json = orjson.dumps(dict(value), default=_encode_special, option=_OPTIONS)
        return orjson.Fragment(value.json)
    if isinstance(value, WireInt):
        return int(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"{type(value).__name__} is not a wire value")
