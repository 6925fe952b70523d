"""Rewrites XenAPI's terms in a message for a person: references, sizes in bytes, and "VBD".

Errors keep their parameters on the wire, and the renderers of errors, alerts and audit log entries
reword them. ui/src/api/errors.ts has the same rules (docs/design/api.md#data-not-text).

A sentence can contain users' names. A term is therefore reworded only where an error's code says
that it is a class or a size. The code that writes a sentence formats its sizes. An ambiguous local
SR is "NAME on HOST", which the CLI accepts.
"""

import re
from collections.abc import Callable, Collection, Sequence
from typing import Final

_REFERENCE: Final = re.compile(r"OpaqueRef:([\w-]*)")
_UNITS: Final = (("PiB", 2**50), ("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10))
_DECIMALS_MAX: Final = 16
_PLAIN_BYTES_MAX: Final = 9_999
# Smaller numbers of bytes, such as an MTU, are easier to read as they are. The largest MTU
# would be rounded up to a size that is refused.
_BYTES: Final = re.compile(r"\b(?!65535 )(\d{5,20}) bytes\b")
# The code and the first parameter of an error about the value of a field for a size.
_SIZE_FIELD: Final = r"(?:INVALID_VALUE|VALUE_NOT_SUPPORTED) [\w.\[\]]{0,30}(?:memory\w{0,20}|size)"
# The errors whose numbers are all sizes, with their parameters. The numbers already have units if
# a client quotes a text that the pool has rewritten.
_SIZE_ERROR: Final = re.compile(
    r"\b(?:HOST_NOT_ENOUGH_FREE_MEMORY|SR_FULL|SR_SUSPEND_SPACE_INSUFFICIENT|VDI_TOO_SMALL|"
    rf"{_SIZE_FIELD})"
    r"(?:[ ,](?:OpaqueRef:[\w-]+|\d{1,20}\b(?!\.\d| bytes| [KMGTP]iB))){1,3}"
)
# A lower bound that would seem to have the unit of the upper one, as in "1 to 64 TiB".
_LOWER_BOUND: Final = re.compile(r"\b[1-9]\d{0,3}(?= to \d{6,20} bytes)")
# A size without a unit: the field's value, or a larger lower bound.
_PLAIN_SIZE: Final = re.compile(r"^\d{7,20}\b(?! bytes)|\b\d{5,20}(?= to \d{5,20} bytes)")
_NUMBER: Final = re.compile(r"(?<=[ ,])\d+")
# The errors whose first parameter is a class or a method.
_CLASS_ERRORS: Final = (
    *("DEVICE_DETACH_TIMEOUT", "HANDLE_INVALID", "MAP_DUPLICATE_KEY", "MESSAGE_METHOD_UNKNOWN"),
    *("MESSAGE_PARAMETER_COUNT_MISMATCH", "OTHER_OPERATION_IN_PROGRESS", "RBAC_PERMISSION_DENIED"),
    *("UNIQUENESS_CONSTRAINT_VIOLATION", "UUID_INVALID"),
)
# Such an error for the class VBD, or one of that class's own codes.
_VBD_ERROR: Final = re.compile(
    rf"\b(?:{'|'.join(_CLASS_ERRORS)}) VBD(?:\.\w+)?\b|"
    r"\bVBD_(CDS_MUST_BE_READONLY|IS_EMPTY|NOT_EMPTY|NOT_REMOVABLE_MEDIA|NOT_UNPLUGGABLE)\b"
)
# The record or map that contains a field or setting, which may itself be in a record.
_CONTAINER: Final = re.compile(r"^(?:record\.)?(?:other_config:)?")
# The names of fields. Any other field is shown with spaces in place of its underscores.
FIELD_LABELS: Final = {
    "name_label": "name",
    "name_description": "description",
    "affinity": "preferred host",
    "order": "start order",
    "tags": "tag list",
    "is_a_template": "template flag",
    "is_default_template": "default template flag",
    "default_SR": "default storage",
    "exclude_from_backups": "exclusion from backups",
    "quiesce": "quiescing",
    "disconnected": "disconnection",
    "bootable": "boot flag",
    "userdevice": "device number",
    "ha_restart_priority": "HA restart priority",
    "ha_always_run": "HA protection",
    "ha_host_failures_to_tolerate": "number of tolerated host failures",
    "ha_allow_overcommit": "HA overcommit option",
    "memory_static_max": "memory size",
    "memory_static_min": "lowest memory size",
    "memory_dynamic_max": "dynamic memory maximum",
    "memory_dynamic_min": "dynamic memory minimum",
    "VCPUs_at_startup": "number of CPUs",
    "VCPUs_max": "maximum number of CPUs",
    "VCPUs_params": "CPU option",
    "actions_after_crash": "action after a crash",
    "actions_after_reboot": "action after a reboot",
    "actions_after_shutdown": "action after a shutdown",
    "HVM_boot_params": "boot option",
    "HVM_boot_policy": "boot policy",
    "PV_args": "kernel command line",
    "PV_kernel": "kernel",
    "PV_ramdisk": "initial ramdisk",
    "qos_algorithm_type": "kind of rate limit",
    "qos_algorithm_params": "rate limit",
    "ipv4_allowed": "list of allowed IPv4 addresses",
    "ipv6_allowed": "list of allowed IPv6 addresses",
    "security_groups": "list of security groups",
    "default_security_groups": "list of default security groups",
    "blocked_operations": "block on",
    "platform": "platform option",
    "other_config": "setting",
}
# The names of whole maps, where FIELD_LABELS has the words before a key.
_MAP_LABELS: Final = {"blocked_operations": "list of blocks", "other_config": "list of settings"}
_NEEDS_REWRITE: Final = re.compile(r"OpaqueRef:|VBD|SR_|_MEMORY|VDI_|VALUE")


def format_size(amount: int, decimals: int = 1) -> str:
    """Format a number of bytes with a binary unit, such as "96 MiB" or "1.5 GiB"."""
    for unit, size in _UNITS:
        if amount >= size:
            return f"{f'{amount / size:.{decimals}f}'.rstrip('0').removesuffix('.')} {unit}"
    return f"{amount} B"


def format_sizes(*amounts: int) -> list[str]:
    """Format the sizes of one sentence so that different ones look different.

    Small sizes, such as the length of a name and its limit, stay in bytes.
    """
    if max(amounts) <= _PLAIN_BYTES_MAX:
        return [f"{amount} bytes" for amount in amounts]
    decimals = _distinguishing_decimals({*amounts})
    return [format_size(amount, decimals) for amount in amounts]


def describe_reference(ref: str) -> str:
    """Return a phrase with the UUID of an object whose name is unknown, or "none"."""
    uuid = ref.removeprefix("OpaqueRef:")
    return "none" if uuid in {"", "NULL"} else f"object {uuid}"


def describe_field(path: str) -> str:
    """Return the words for the field that an error names, such as "record.name_label"."""
    name = _CONTAINER.sub("", path)
    if name.rpartition(".")[2] == "virtual_size":
        return "the disk size"
    # A name without an underscore is already a word, and may be the key of a setting.
    return describe_setting(name) if "_" in name and name in FIELD_LABELS else name


def describe_setting(field: str, key: str = "") -> str:
    """Return the words for a field, or for a key of a map field, such as "the boot option order"."""
    label = FIELD_LABELS.get(field) or field.replace("_", " ")
    return f"the {label} {key}" if key else f"the {_MAP_LABELS.get(field, label)}"


def capitalized(text: str) -> str:
    """Return the text with its first letter in upper case, and the others unchanged."""
    return text[:1].upper() + text[1:]


def references_in(text: str) -> list[str]:
    """Return the distinct references in a text."""
    return [*dict.fromkeys(found[0] for found in _REFERENCE.finditer(text))]


def readable(
    text: str,
    name_of: Callable[[str], str | None] = lambda _ref: None,
    *,
    names: Collection[str] = (),
) -> str:
    """Return the text with names for references, and with the errors that it quotes reworded.

    `name_of` returns the name for a reference, or nothing if it is unknown. Its results are not
    rewritten, and neither are the `names` that the text already contains.
    """
    if not _NEEDS_REWRITE.search(text):
        return text
    for name in sorted(names, key=len, reverse=True):
        if name in text and readable(name) != name:
            return name.join(readable(part, name_of, names=names) for part in text.split(name))
    text = _SIZE_ERROR.sub(lambda error: _with_units(_NUMBER.sub(r"\g<0> bytes", error[0])), text)
    text = _VBD_ERROR.sub(_describe_vbd_error, text)
    return _REFERENCE.sub(lambda found: name_of(found[0]) or describe_reference(found[0]), text)


def readable_parameters(description: Sequence[str]) -> list[str]:
    """Return an error's code and parameters, with "drive" for the class VBD and units for sizes."""
    words = [*description]
    if words[1:] and words[0] in _CLASS_ERRORS:
        words[1] = "drive" if words[1] == "VBD" else describe_method(words[1])
    elif words[2:] and re.fullmatch(_SIZE_FIELD, " ".join(words[:2])):
        text = _PLAIN_SIZE.sub(r"\g<0> bytes", "\0".join(words[2:]))
        words[2:] = _with_units(_LOWER_BOUND.sub(r"\g<0> B", text)).split("\0")
    return words


def describe_method(method: str) -> str:
    """Return a method of the class VBD in words, such as "drive plug", and any other unchanged."""
    found = re.fullmatch(r"(?:Async\.)?VBD\.(\w+)", method)
    return f"drive {found[1].replace('_', ' ').lower()}" if found else method


def _describe_vbd_error(found: re.Match[str]) -> str:
    if found[1]:
        return describe_method(f"VBD.{found[1]}")
    return " ".join(readable_parameters(found[0].split()))


def _with_units(text: str) -> str:
    """Return a text that has no user's words, with units for its numbers of bytes."""
    decimals = _distinguishing_decimals({*map(int, _BYTES.findall(text))})
    return _BYTES.sub(lambda found: format_size(int(found[1]), decimals), text)


def _distinguishing_decimals(amounts: Collection[int]) -> int:
    """Return the precision that keeps sizes apart, so that "1 GiB exceeds 1 GiB" cannot result."""
    for decimals in range(1, _DECIMALS_MAX):
        if len({format_size(amount, decimals) for amount in amounts}) == len(amounts):
            return decimals
    return _DECIMALS_MAX
