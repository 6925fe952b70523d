"""Parses the libvirt RPC calls that an incoming migration needs, for the migration proxy.

Problem: libvirt has no permission for migration alone. A host that may send a guest may also run
and read anything on this host.

Mechanism: the proxy parses every call from another host before libvirt sees it, and forwards only
the calls listed here. The encoding is XDR: integers are big-endian, and strings are padded to a
multiple of four bytes.

Safety: any call that cannot be parsed is rejected.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

HEADER: Final = struct.Struct(">IIIiiIi")
CALL_BYTES_MAX: Final = 4 << 20
PARAMETERS_MAX: Final = 64
# Other hosts' libvirt displays this text. `vmpool doctor` finds it in the output of virsh, which
# has no error codes.
REFUSAL: Final = "vmpool lets only guests arrive"

_REMOTE, _KEEPALIVE = 0x20008086, 0x6B656570
_VERSION: Final = 1
_CALL, _REPLY, _MESSAGE = 0, 1, 2
_ERROR: Final = 1
_ACCESS_DENIED: Final = 88
_IS_ERROR: Final = 2
# The sizes of typed parameters by type number: int, unsigned, long, unsigned long, double, boolean.
_NUMBERS: Final = {1: 4, 2: 4, 3: 8, 4: 8, 5: 8, 6: 4}
_TEXT: Final = 7


class Procedure(IntEnum):
    """The RPC procedures that one libvirt calls on another during a migration."""

    OPEN = 1
    CLOSE = 2
    SUPPORTS_FEATURE = 60
    AUTHENTICATIONS = 66
    PREPARE = 303
    FINISH = 306
    REGISTER_CLOSE_CALLBACK = 360
    UNREGISTER_CLOSE_CALLBACK = 361


class NotAllowed(ValueError):
    """A call or domain definition from an untrusted source contains something that is forbidden."""


@dataclass(frozen=True, slots=True)
class Call:
    """A parsed libvirt RPC call.

    Attributes:
        procedure: None for a keepalive message.
        texts: the (name, value) pairs of the string parameters of PREPARE and FINISH.
        cookie: the migration cookie of PREPARE and FINISH.
    """

    procedure: Procedure | None
    texts: tuple[tuple[str, str], ...] = ()
    cookie: str = ""


def read_call(data: bytes, driver: str) -> Call:
    """Parse a complete RPC message. `driver` is the only libvirt URI that may be opened.

    Only PREPARE and FINISH have their string parameters and cookie extracted. A keepalive message
    gives a `Call` without a procedure.

    Raises:
        NotAllowed: the message is malformed, opens another URI, has too many parameters, or is not
            a call that migrations need.
    """
    try:
        _, program, version, number, kind, _, _ = HEADER.unpack_from(data)
        if program == _KEEPALIVE and kind == _MESSAGE:
            return Call(None)
        if program != _REMOTE or version != _VERSION or kind != _CALL:
            raise NotAllowed("the message is not a libvirt call")
        return _read_parameters(Procedure(number), _Reader(data, HEADER.size), driver)
    except (ValueError, struct.error) as error:
        raise error if isinstance(error, NotAllowed) else NotAllowed(str(error)) from error


def answered_procedure(data: bytes) -> int | None:
    """Return the number of the procedure to which a complete RPC message replies, if any."""
    _, program, _, number, kind, _, _ = HEADER.unpack_from(data)
    return int(number) if (program, kind) == (_REMOTE, _REPLY) else None


def _read_parameters(procedure: Procedure, reader: _Reader, driver: str) -> Call:
    if procedure is Procedure.OPEN:
        opened = reader.text() if reader.number() else ""
        if opened != driver:
            raise NotAllowed(f"only {driver} can be opened")
    if procedure not in {Procedure.PREPARE, Procedure.FINISH}:
        return Call(procedure)
    count = reader.number()
    if count > PARAMETERS_MAX:
        raise NotAllowed(f"too many parameters: {count}")
    texts = []
    for _ in range(count):
        name, kind = reader.text(), reader.number()
        if kind == _TEXT:
            texts.append((name, reader.text()))
        elif kind in _NUMBERS:
            reader.skip(_NUMBERS[kind])
        else:
            raise NotAllowed(f"a parameter has the unknown type {kind}")
    # libvirt includes the cookie's terminating NUL.
    return Call(procedure, tuple(texts), reader.text(has_terminator=True))


def replace_string(data: bytes, old: str, new: str) -> bytes:
    """Return the RPC message with the string `old` replaced by `new`, and its length updated.

    Raises:
        NotAllowed: the message does not contain `old` exactly once.
    """
    if data.count(_xdr_string(old)) != 1:
        raise NotAllowed("a string parameter does not occur exactly once in the call")
    changed = data.replace(_xdr_string(old), _xdr_string(new))
    return len(changed).to_bytes(4, "big") + changed[4:]


def _xdr_string(text: str) -> bytes:
    data = text.encode()
    return struct.pack(">I", len(data)) + data + bytes(-len(data) % 4)


def refusal_reply(data: bytes, reason: str) -> bytes:
    """Return the "access denied" reply to the call `data`, which the caller's libvirt reports."""
    _, program, version, number, _, serial, _ = HEADER.unpack_from(data)
    message = struct.pack(">I", 1) + _xdr_string(f"{REFUSAL}: {reason}")
    # The error code and domain, the message and the level. Then a domain, three strings, two
    # numbers and a network, all empty.
    body = (
        struct.pack(">ii", _ACCESS_DENIED, 0) + message + struct.pack(">i7i", _IS_ERROR, *7 * (0,))
    )
    length = HEADER.size + len(body)
    return HEADER.pack(length, program, version, number, _REPLY, serial, _ERROR) + body


class _Reader:
    """A sequential reader of XDR values."""

    def __init__(self, data: bytes, offset: int) -> None:
        self._data, self._offset = data, offset

    def number(self) -> int:
        (value,) = struct.unpack_from(">I", self._data, self._offset)
        self._offset += 4
        return int(value)

    def skip(self, length: int) -> None:
        self._offset += length + -length % 4
        if self._offset > len(self._data):
            raise NotAllowed("the call is truncated")

    def text(self, *, has_terminator: bool = False) -> str:
        length, start = self.number(), self._offset
        self.skip(length)
        text = self._data[start : start + length].decode()
        return text.removesuffix("\0") if has_terminator else text
