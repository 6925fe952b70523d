"""Converts UEFI variables between NVRAM images and `VM.NVRAM`, so that they follow the VM.

`VM.NVRAM` has the format of XenServer's varstored (shared/xenapi/varstored.py). The image has EDK2's
format: a firmware volume whose variable store is a log, in which a changed variable is deleted and
appended again. Only live variables are exported.

At each start, the agent writes a VM's UEFI variables into its firmware's template, so a VM can move
between firmware versions. The boot counter is excluded, so a boot causes no event. A change takes
15 to 25 KB in the event log, and at most 350 KB.
"""

import struct
from collections.abc import Mapping
from typing import Final

from shared.xenapi.errors import InvalidValue
from shared.xenapi.secure_boot import add_certificates
from shared.xenapi.varstored import EfiVariable, decode_name, decode_variables, encode_variables
from shared.xenapi.virtual_hardware import EFI_VARIABLES
from shared.xenapi.wording import format_sizes

# The firmware volume: its signature, and the length of its header, after which the variable store
# begins.
_VOLUME: Final = struct.Struct("<40x4s4xH")
_VOLUME_SIGNATURE: Final = b"_FVH"
# The store: its type's GUID (authenticated variables), its size with this header, and "formatted"
# and "healthy".
_STORE: Final = struct.Struct("<16sIBB6x")
_STORE_TYPE: Final = bytes.fromhex("782cf3aa7b949a43a1802e144ec37792")
_STORE_OK: Final = (0x5A, 0xFE)
# A variable: mark, state, attributes, timestamp, lengths of name and data, and GUID; name and data
# follow.
_VARIABLE: Final = struct.Struct("<HBxI8x16s4xII16s")
_VARIABLE_MARK: Final = 0x55AA
_ADDED: Final = 0x3F
# A replacement is being written. The variable stays valid until that is complete.
_BEING_REPLACED: Final = 0x3E
_ALIGNMENT: Final = 4
_ERASED: Final = b"\xff"

_PLATFORM_KEY: Final = "PK"
# The variables that control Secure Boot: its keys, and whether it is enabled.
_SECURE_BOOT: Final = (
    *(_PLATFORM_KEY, "KEK", "db", "dbx"),
    *("SecureBootEnable", "CustomMode", "VendorKeysNv"),
)
# The boot counter. Exporting it would add an event to the event log for every boot of every VM.
_BOOT_COUNT: Final = "MTC"


def export_variables(image: bytes) -> str:
    """Return the live variables of an NVRAM image in the format of `VM.NVRAM`.

    The boot counter is left out. The result is "" if the image is invalid or has no other
    variables.
    """
    variables = [variable for variable in read_image(image) if variable.name != _BOOT_COUNT]
    if not variables:
        return ""
    return encode_variables(variables)


def nvram_image(template: bytes, saved: str) -> bytes:
    """Return the firmware's NVRAM image `template` with its variables replaced by `saved`.

    `saved` has the format of `VM.NVRAM`. If it is empty, the template is returned unchanged. If it
    has no Secure Boot platform key, the Secure Boot variables come from the template.

    Raises:
        InvalidValue: `saved` is not in varstored's format, or is too large for this firmware.
    """
    variables = decode_variables(saved)
    if not variables:
        return template
    if all(variable.name != _PLATFORM_KEY for variable in variables):
        variables = [variable for variable in variables if variable.name not in _SECURE_BOOT]
        variables += [each for each in read_image(template) if each.name in _SECURE_BOOT]
    return _with_variables(template, variables)


def has_platform_key(saved: str) -> bool:
    """Return whether a `VM.NVRAM` value has its own Secure Boot keys, or raise InvalidValue."""
    return any(variable.name == _PLATFORM_KEY for variable in decode_variables(saved))


def with_certificates(image: bytes, certificates: Mapping[str, bytes]) -> bytes:
    """Return an NVRAM image with the missing certificates of 2023, and all else unchanged.

    `certificates` is as for `add_certificates`. InvalidValue is raised if the image is too full.
    """
    return _with_variables(image, add_certificates(read_image(image), certificates))


def _with_variables(template: bytes, variables: list[EfiVariable]) -> bytes:
    start, end = _store_bounds(template)
    records = b"".join(_pad_to_alignment(_pack_for_image(variable)) for variable in variables)
    if len(records) > end - start:
        needed, available = format_sizes(len(records), end - start)
        raise InvalidValue(
            f"NVRAM:{EFI_VARIABLES}",
            f"the variables take {needed}, but the firmware has room for {available}",
        )
    return template[:start] + records.ljust(end - start, _ERASED) + template[end:]


def _store_bounds(image: bytes) -> tuple[int, int]:
    """Return the start and end offsets of the variables, or (0, 0) if the store is invalid."""
    if len(image) < _VOLUME.size:
        return 0, 0
    signature, begin = _VOLUME.unpack_from(image)
    if signature != _VOLUME_SIGNATURE or len(image) < begin + _STORE.size:
        return 0, 0
    store_type, size, *state = _STORE.unpack_from(image, begin)
    if store_type != _STORE_TYPE or tuple(state) != _STORE_OK or len(image) < begin + size:
        return 0, 0
    return begin + _STORE.size, begin + size


def read_image(image: bytes) -> list[EfiVariable]:
    """Return the live variables of an NVRAM image, or none if its store is invalid.

    Reading stops at the first malformed record.
    """
    offset, end = _store_bounds(image)
    found: dict[tuple[bytes, bytes], EfiVariable] = {}
    replaced: dict[tuple[bytes, bytes], EfiVariable] = {}
    while offset + _VARIABLE.size <= end:
        mark, state, attributes, timestamp, name_length, length, guid = _VARIABLE.unpack_from(
            image, offset
        )
        begin = offset + _VARIABLE.size
        if mark != _VARIABLE_MARK or begin + name_length + length > end:
            break
        name = image[begin : begin + name_length]
        data = image[begin + name_length : begin + name_length + length]
        variable = EfiVariable(guid, decode_name(name).rstrip("\0"), attributes, timestamp, data)
        if state == _ADDED:
            found[guid, name] = variable
        elif state == _BEING_REPLACED:
            replaced[guid, name] = variable
        offset = begin + name_length + length
        offset += -offset % _ALIGNMENT
    return list({**replaced, **found}.values())


def _pack_for_image(variable: EfiVariable) -> bytes:
    name = f"{variable.name}\0".encode("utf-16-le")
    header = _VARIABLE.pack(
        _VARIABLE_MARK,
        _ADDED,
        variable.attributes,
        variable.timestamp,
        len(name),
        len(variable.data),
        variable.guid,
    )
    return header + name + variable.data


def _pad_to_alignment(record: bytes) -> bytes:
    return record + _ERASED * (-len(record) % _ALIGNMENT)
