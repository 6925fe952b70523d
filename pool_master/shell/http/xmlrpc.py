"""XML-RPC: decodes calls and encodes results (docs/reference/xenapi.md#encodings).

Encoding:

- There is no whitespace between elements, because a common client's parser fails on it.
- Integers other than `WireInt` are decimal strings, as in XenAPI. Strings are placed directly in
  `<value>`.
- Characters that XML does not allow (control characters, lone surrogates) are replaced by U+FFFD.

Decoding:

- Document type declarations, and therefore entities, are rejected. Nesting is limited, and integers
  have 64 bits.
- Invalid XML raises `XmlSyntaxError`, which results in HTTP 400.
- Valid XML that is not an XML-RPC call raises `XmlRpcError`. That results in a fault, which XML-RPC
  libraries show as a readable error.

An XML-RPC date without leading zeros has no type, and is refused only where it is used.
"""

import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from typing import Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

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
    WireValue,
    format_datetime,
    parse_datetime,
)
from pool_master.shell.http.streaming import Syntax
from shared.xenapi.refs import REF_PREFIX

# Characters that XML does not allow, as themselves and as character references.
_FORBIDDEN: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_REFERENCE: Final = re.compile("&#(?:x([0-9a-fA-F]{1,6})|([0-9]{1,7}));")
# The only method whose result xapi does not wrap in the struct with `Status`.
LIST_METHODS: Final = "system.listMethods"
PARSE_CHUNK_BYTES: Final = 16 * 1024
FAULT_NOT_A_CALL: Final = -32600  # the XML-RPC fault-code convention's "invalid XML-RPC"


class XmlSyntaxError(WireError):
    """The body is not well-formed XML, or declares a document type."""


class XmlCharacterError(XmlSyntaxError):
    """The call contains a character that XML does not allow, typically in a name."""


class XmlRpcError(WireError):
    """The body is XML, but not an XML-RPC call."""


# Reading


def parse(body: bytes) -> Call:
    """Parse the body of an XML-RPC request.

    Raises:
        XmlSyntaxError: the body is not well-formed XML, or declares a document type.
        XmlRpcError: the body is XML, but not an XML-RPC call.
    """
    root = _parse_xml(body)
    try:
        return _parse_call(root)
    except XmlRpcError:
        raise
    except WireError as error:
        raise XmlRpcError(str(error)) from error


def _parse_xml(body: bytes) -> Element:
    """Return the root element, as ElementTree would, but reject document type declarations."""
    builder = TreeBuilder()
    parser = expat.ParserCreate(namespace_separator="}")
    parser.buffer_text = True
    parser.StartElementHandler = builder.start
    parser.EndElementHandler = builder.end
    parser.CharacterDataHandler = builder.data
    # Without a DTD no entities can be declared, neither for expansion attacks nor for external
    # references.
    parser.StartDoctypeDeclHandler = _reject_doctype
    try:
        # Parse in chunks, because no other thread can run during a call to the parser.
        for start in range(0, len(body), PARSE_CHUNK_BYTES):
            parser.Parse(body[start : start + PARSE_CHUNK_BYTES], False)
        parser.Parse(b"", True)
    except (expat.ExpatError, ValueError, LookupError) as error:
        if b"<methodCall" in body and (found := _find_forbidden_character(body)):
            raise XmlCharacterError(found) from error
        raise XmlSyntaxError(f"not well-formed XML: {error}") from error
    root = builder.close()
    assert root is not None
    return root


def _find_forbidden_character(body: bytes) -> str:
    """Describe a character in `body` that XML forbids, such as "U+0001"; "" if there is none."""
    try:
        text = body.decode("utf-8", "surrogatepass")
    except UnicodeDecodeError as error:
        return f"the byte 0x{body[error.start]:02X}, which is not UTF-8"
    if found := _FORBIDDEN.search(text):
        return f"U+{ord(found[0]):04X}"
    for hexadecimal, decimal in _REFERENCE.findall(text):
        code = int(hexadecimal, 16) if hexadecimal else int(decimal)
        if code > sys.maxunicode or _FORBIDDEN.match(chr(code)):
            return f"U+{code:04X}"
    return ""


def _reject_doctype(*_declared: object) -> None:
    raise XmlSyntaxError("document type declarations and entities are not allowed")


def parse_value(body: bytes) -> JsonLike:
    """Parse a document that consists of one XML-RPC `<value>` element.

    Raises:
        WireError: the body is not a valid value.
    """
    return _parse_value_element(_parse_xml(body), 0)


def _parse_call(root: Element) -> Call:
    if _tag(root) != "methodCall":
        raise XmlRpcError(f"expected methodCall, not {_tag(root)}")
    children = {_tag(child): child for child in _children(root)}
    if len(children) != len(root) or not children.keys() <= {"methodName", "params"}:
        raise XmlRpcError("methodCall must contain only one methodName and one params")
    method = children["methodName"].text if "methodName" in children else None
    if method is None or not method.strip():
        raise XmlRpcError("methodName is missing")
    params = children.get("params")
    return Call(
        method=method.strip(),
        parameters=[] if params is None else [_parse_param(child) for child in _children(params)],
    )


def _parse_param(element: Element) -> JsonLike:
    if _tag(element) != "param":
        raise XmlRpcError(f"expected param, not {_tag(element)}")
    return _parse_value_element(_only_child(element, "value"), 0)


def _parse_value_element(element: Element, depth: int) -> JsonLike:
    if _tag(element) != "value":
        raise XmlRpcError(f"expected value, not {_tag(element)}")
    if depth > NESTING_MAX:
        raise XmlRpcError(f"values are nested deeper than {NESTING_MAX}")
    if len(element) == 0:
        return element.text or ""
    if len(element) > 1:
        raise XmlRpcError("a value must contain at most one element")
    [typed] = _children(element)
    kind = _tag(typed)
    if kind == "array":
        return [
            _parse_value_element(child, depth + 1)
            for child in _children(_only_child(typed, "data"))
        ]
    if kind == "struct":
        return dict(_parse_member(child, depth + 1) for child in _children(typed))
    read = _SCALARS.get(kind)
    if read is None:
        raise XmlRpcError(f"values of type {kind} are not accepted")
    if len(typed) > 0:
        raise XmlRpcError(f"{kind} must contain only text")
    return read(typed.text or "")


def _parse_member(element: Element, depth: int) -> tuple[str, JsonLike]:
    parts = {_tag(child): child for child in _children(element)}
    if _tag(element) != "member" or len(element) != 2 or parts.keys() != {"name", "value"}:
        raise XmlRpcError("a struct must contain only members, each with one name and one value")
    return parts["name"].text or "", _parse_value_element(parts["value"], depth)


def _only_child(element: Element, name: str) -> Element:
    children = _children(element)
    if len(children) != 1 or _tag(children[0]) != name:
        raise XmlRpcError(f"{_tag(element)} must contain exactly one {name}")
    return children[0]


def _children(element: Element) -> list[Element]:
    """Return the child elements. Raise XmlRpcError if there is text between or around them."""
    children = list(element)
    if any(text and not text.isspace() for text in [element.text, *(c.tail for c in children)]):
        raise XmlRpcError(f"{_tag(element)} contains unexpected text")
    return children


def _tag(element: Element) -> str:
    # Extensions (ex:i8, ex:nil) have a namespace, which is ignored.
    return element.tag.rpartition("}")[2]


_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,20}", re.ASCII)
_DOUBLE: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,4})?", re.ASCII)
_UNPADDED_DATE: Final = re.compile(r"[0-9]{3,8}T[0-9]{1,2}(:[0-9]{1,2}){2}")
_BOOLEANS: Final = {"1": True, "0": False, "true": True, "false": False}


def _parse_integer(text: str) -> int:
    # int() alone would accept "1_000", digits of other scripts, and very long input.
    if not _INTEGER.fullmatch(text.strip()):
        raise XmlRpcError(f"{text[:40]!r} is not an integer")
    number = int(text)
    if not INT64_MIN <= number <= INT64_MAX:
        raise XmlRpcError(f"{text.strip()} does not fit 64 bits")
    return number


def _parse_double(text: str) -> float:
    number = float(text) if _DOUBLE.fullmatch(text.strip()) else math.inf
    if math.isinf(number):
        raise XmlRpcError(f"{text[:40]!r} is not a finite double")
    return number


def _parse_boolean(text: str) -> bool:
    try:
        return _BOOLEANS[text.strip()]
    except KeyError as error:
        raise XmlRpcError(f"{text[:40]!r} is not a boolean") from error


def _parse_date(text: str) -> JsonLike:
    """Parse a date. Return None for one without leading zeros, which is ambiguous.

    Packer's XML-RPC library writes such dates into fields that `create` ignores: 111T0:0:0 is its
    zero value. None has no XenAPI type, so a method that uses the value refuses it.
    """
    try:
        return parse_datetime(text)
    except WireError:
        if _UNPADDED_DATE.fullmatch(text):
            return None
        raise


def _parse_nil(_text: str) -> str:
    return ""


def _reject_base64(_text: str) -> JsonLike:
    raise XmlRpcError("base64 is not accepted: XenAPI has no binary type")


_SCALARS: Final[Mapping[str, Callable[[str], JsonLike]]] = {
    "string": str,
    "int": _parse_integer,
    "i4": _parse_integer,
    "i8": _parse_integer,
    "boolean": _parse_boolean,
    "double": _parse_double,
    "dateTime.iso8601": _parse_date,
    "nil": _parse_nil,
    "base64": _reject_base64,
}


# Writing

_HEAD: Final = '<?xml version="1.0"?><methodResponse>'
_SUCCESS: Final = (
    "<params><param><value><struct><member><name>Status</name><value>Success</value></member>"
    "<member><name>Value</name>"
)
_FAILURE: Final = (
    "<params><param><value><struct><member><name>Status</name><value>Failure</value></member>"
    "<member><name>ErrorDescription</name>"
)
_ENVELOPE_END: Final = "</member></struct></value></param></params></methodResponse>"


def encode_response(method: str, outcome: Success | Failure) -> bytes:
    """Encode the outcome of a call of `method` as an XML-RPC response.

    The outcome is wrapped in XenAPI's struct with `Status`, except for the result of LIST_METHODS.

    Raises:
        TypeError: the result contains a value that cannot be encoded.
    """
    pieces: list[str] = [_HEAD]
    match outcome:
        case Success(value=value) if method == LIST_METHODS:
            pieces.append("<params><param>")
            _write(value, pieces.append)
            pieces.append("</param></params></methodResponse>")
        case Success(value=value):
            pieces.append(_SUCCESS)
            _write(value, pieces.append)
            pieces.append(_ENVELOPE_END)
        case Failure(description=description):
            pieces.append(_FAILURE)
            _write(description, pieces.append)
            pieces.append(_ENVELOPE_END)
    return "".join(pieces).encode()


def encode_fault(text: str) -> bytes:
    """Encode an XML-RPC fault, the response to XML that is not a call."""
    pieces: list[str] = [_HEAD, "<fault>"]
    _write({"faultCode": WireInt(FAULT_NOT_A_CALL), "faultString": text}, pieces.append)
    pieces.append("</fault></methodResponse>")
    return "".join(pieces).encode()


def value_text(value: WireValue) -> str:
    """Encode one value as `<value>...</value>`, which is the format of a task's result."""
    pieces: list[str] = []
    _write(value, pieces.append)
    return "".join(pieces)


SYNTAX: Final = Syntax(
    lambda value: value_text(value).encode(),
    (b"<value><array><data>", b"</data></array></value>"),
    (b"<value><struct>", b"</struct></value>"),
    b"",
)

type _Put = Callable[[str], object]


def _write(value: WireValue, put: _Put) -> None:
    put("<value>")
    (_WRITERS.get(type(value)) or _writer_of_subclass(value))(value, put)
    put("</value>")


# A pool's records contain millions of values, and a function call for each would dominate the time.
# So the two loops below encode the frequent types directly, recognized by their exact type.


def _write_struct(value: Mapping[object, WireValue], put: _Put) -> None:
    heads = _MEMBER_HEADS
    put("<struct>")
    for key, item in value.items():
        kind = type(item)
        if kind is str:
            put(f"{heads[key]}{_escape(item)}</value></member>")  # type: ignore[arg-type]
        elif kind is int:
            put(f"{heads[key]}{item}</value></member>")
        elif kind is bool:
            put(f"{heads[key]}<boolean>{item:d}</boolean></value></member>")
        else:
            put(heads[key])
            (_WRITERS.get(kind) or _writer_of_subclass(item))(item, put)
            put("</value></member>")
    put("</struct>")


def _write_array(value: Sequence[WireValue], put: _Put) -> None:
    put("<array><data>")
    for item in value:
        if type(item) is str:
            put(f"<value>{_escape(item)}</value>")
        else:
            put("<value>")
            (_WRITERS.get(type(item)) or _writer_of_subclass(item))(item, put)
            put("</value>")
    put("</data></array>")


# References are not cached as member names. Each occurs only once in a map, and would displace the
# field names.
_REF_MEMBER: Final = f"<member><name>{REF_PREFIX}"


class _MemberHeads(dict[object, str]):
    """A cache of the encoded beginnings of struct members, by member name.

    The same field names recur in every record.
    """

    ENTRIES_MAX: Final = 4096

    def __missing__(self, key: object) -> str:
        if not isinstance(key, str | int):
            raise TypeError(f"{type(key).__name__} cannot be a member's name")
        head = f"<member><name>{_escape(str(key))}</name><value>"
        if not head.startswith(_REF_MEMBER):
            # Clients choose the keys of some maps, so the cache's size is limited.
            if len(self) >= self.ENTRIES_MAX:
                self.clear()
            self[key] = head
        return head


_MEMBER_HEADS: Final = _MemberHeads()


def _write_double(value: float, put: _Put) -> None:
    text = repr(value)
    # XML-RPC's doubles have no exponent, and some clients cannot parse one.
    if "e" in text:
        text = format(Decimal(text), "f")
    put(f"<double>{text}</double>")


_WRITERS: Final[dict[type, Callable[..., object]]] = {
    str: lambda value, put: put(_escape(value)),
    dict: _write_struct,
    list: _write_array,
    tuple: _write_array,
    int: lambda value, put: put(f"{value:d}"),
    WireInt: lambda value, put: put(f"<int>{value:d}</int>"),
    bool: lambda value, put: put(f"<boolean>{value:d}</boolean>"),
    float: _write_double,
    datetime: lambda value, put: put(
        f"<dateTime.iso8601>{format_datetime(value)}</dateTime.iso8601>"
    ),
    type(None): lambda _value, _put: None,
}


def _writer_of_subclass(value: object) -> Callable[..., object]:
    """Return the encoder for a subclass such as an enum, and cache it for the exact type.

    Raises:
        TypeError: the value cannot be encoded.
    """
    for kind in (str, WireInt, int, float, datetime, list, tuple, dict):
        if isinstance(value, kind):
            _WRITERS[type(value)] = _WRITERS[kind]
            return _WRITERS[kind]
    if isinstance(value, Mapping):
        return _write_struct
    raise TypeError(f"{type(value).__name__} is not a wire value")


# A carriage return is legal, but parsers read it as a line feed unless it is a character reference.
_SPECIAL: Final = re.compile("[&<>\r\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_REPLACEMENTS: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "\r": "&#13;"}


def _escape(text: str) -> str:
    # Printable text contains no control characters or surrogates, and this check is much faster
    # than the pattern.
    if text.isprintable() and "&" not in text and "<" not in text and ">" not in text:
        return text
    return _SPECIAL.sub(lambda match: _REPLACEMENTS.get(match[0], "\ufffd"), text)
