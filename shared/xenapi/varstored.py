"""Encodes and decodes UEFI variables in the format of `VM.NVRAM`.

This is the format of XenServer's varstored, in base64: a header, then one record per variable.
"""

import base64
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from shared.xenapi.errors import InvalidValue
from shared.xenapi.virtual_hardware import EFI_VARIABLES

# varstored's header: mark, version, number of variables, and their length.
_SAVED: Final = struct.Struct("<4sIQQ")
_SAVED_MARK: Final = b"VARS"
_SAVED_VERSION: Final = 1
_LENGTH: Final = struct.Struct("<Q")
# After name and data: GUID, attributes, timestamp, and the digest of a certificate, which EDK2
# keeps in a variable.
_SAVED_TAIL: Final = struct.Struct("<16sI16s32x")


class EfiVariable(NamedTuple):
    """A non-volatile UEFI variable."""

    guid: bytes
    name: str
    attributes: int
    timestamp: bytes
    data: bytes


def encode_variables(variables: Sequence[EfiVariable]) -> str:
    """Return a `VM.NVRAM` value. It is sorted, so that equal variables give equal text."""
    records = b"".join(_pack_for_varstored(variable) for variable in sorted(variables))
    header = _SAVED.pack(_SAVED_MARK, _SAVED_VERSION, len(variables), len(records))
    return base64.b64encode(header + records).decode()


def decode_name(name: bytes) -> str:
    """Return the text of a variable's UTF-16 name."""
    # Without Secure Boot, a guest can write arbitrary bytes here, including invalid UTF-16.
    return name.decode("utf-16-le", "replace")


def _pack_for_varstored(variable: EfiVariable) -> bytes:
    name, data = variable.name.encode("utf-16-le"), variable.data
    tail = _SAVED_TAIL.pack(variable.guid, variable.attributes, variable.timestamp)
    return _LENGTH.pack(len(name)) + name + _LENGTH.pack(len(data)) + data + tail


def decode_variables(saved: str) -> list[EfiVariable]:
    """Parse the variables in a `VM.NVRAM` value, which may be empty.

    A malformed value raises InvalidValue.
    """
    found: list[EfiVariable] = []
    if not saved:
        return found
    try:
        content = base64.b64decode(saved, validate=True)
        mark, version, count, _ = _SAVED.unpack_from(content)
        if (mark, version) != (_SAVED_MARK, _SAVED_VERSION):
            raise InvalidValue(f"NVRAM:{EFI_VARIABLES}", "not valid UEFI variables")
        offset = _SAVED.size
        for _ in range(count):
            name, offset = _read_field(content, offset)
            data, offset = _read_field(content, offset)
            guid, attributes, timestamp = _SAVED_TAIL.unpack_from(content, offset)
            offset += _SAVED_TAIL.size
            found.append(EfiVariable(guid, decode_name(name), attributes, timestamp, data))
    except (ValueError, struct.error) as error:
        raise InvalidValue(
            f"NVRAM:{EFI_VARIABLES}", f"not valid UEFI variables: {error}"
        ) from error
    return found


def _read_field(content: bytes, offset: int) -> tuple[bytes, int]:
    """Return the length-prefixed field at `offset`, and the offset after it."""
    (length,) = _LENGTH.unpack_from(content, offset)
    begin = offset + _LENGTH.size
    if begin + length > len(content):
        raise ValueError("a variable is truncated")
    return content[begin : begin + length], begin + length
