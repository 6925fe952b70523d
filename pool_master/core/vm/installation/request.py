"""The parameters of VM.install, and errors that name the field at fault."""

import binascii
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, TypeVar

from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.cloud_init import CloudInit, validate_cloud_init
from pool_master.core.rules.hardware.ssh_keys import with_parsed_keys
from pool_master.core.schema.datamodel import (
    StringMap,
    parameters_of,
    record_of,
    ref_to,
    shell_call,
)
from pool_master.core.schema.marshal import assert_storable, from_wire
from shared.xenapi import errors
from shared.xenapi.enums import Role, VdiType
from shared.xenapi.installation import COUNTERPART_PREFIX, IF_SUPPORTED
from shared.xenapi.refs import NULL_SR, NetworkRef, SrRef, VdiRef, VmRef

INSTALL: Final = "VM.install"
Entry = TypeVar("Entry")


@call(
    shell_call,
    name="install",
    role=Role.VM_ADMIN,
    returns=ref_to("VM"),
    errors=(
        "DEFAULT_SR_NOT_FOUND",
        "FEATURE_RESTRICTED",
        "HANDLE_INVALID",
        "INSTALLATION_INTERRUPTED",
        "INVALID_VALUE",
        "SR_FULL",
        "VALUE_NOT_SUPPORTED",
        "VDI_IO_ERROR",
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class InstallVm:
    """vmpool extension: create a complete, halted VM with its devices, and return its reference.

    `template` is a template, a snapshot or null. `record` has the name, and the fields that differ
    from the template's or from the defaults. If the call fails, the pool removes everything that
    it has created. The parameters are not written to the event log.
    """

    template: VmRef
    record: Annotated[dict[str, Any], record_of("VM")] = field(repr=False)
    disks: tuple[StringMap, ...] = ()
    CDs: tuple[VdiRef, ...] = ()
    VIFs: tuple[StringMap, ...] = ()
    options: StringMap = field(default_factory=dict)
    cloud_init: StringMap = field(default_factory=dict, repr=False)
    OVF_properties: StringMap = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskEntry:
    """A member of `disks`. `source` is "", a VDI's reference, UPLOAD or IMPORT_FILE."""

    source: str = ""
    template_disk: int | None = None
    virtual_size: int | None = None
    SR: SrRef = NULL_SR
    name_label: str = ""
    userdevice: str = ""
    bootable: bool | None = None
    type: VdiType | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VifEntry:
    """A member of `VIFs`. `counterpart` has the keys with COUNTERPART_PREFIX, without it."""

    network: NetworkRef | None = None
    device: str = ""
    MAC: str = ""
    disconnected: bool | None = None
    counterpart: StringMap = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The parameter `options`. `TPM` is "true", "false" or IF_SUPPORTED."""

    SR: SrRef = NULL_SR
    full_copy: bool = False
    TPM: str = "false"
    assert_can_start: bool = False
    detect_firmware: bool = False
    detect_OS: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _CloudInitEntry:
    user_data: str = ""
    network_config: str = ""
    ssh_keys: str = ""
    user: str = ""
    password: str = ""
    address: str = ""
    gateway: str = ""
    dns: str = ""
    guest_agent: bool = False


def parse_entry(kind: type[Entry], members: Mapping[str, str], name: str) -> Entry:
    """Convert the string map `name` to the dataclass `kind`.

    Raises:
        XenApiError: a key is unknown, or its value has the wrong type.
    """
    types = {each.name: each.type for each in parameters_of(kind) if each.type.item is None}
    if unknown := [key for key in members if key not in types]:
        raise errors.ValueNotSupported(name, unknown[0], f"the keys are {', '.join(types)}")
    return kind(**{key: from_wire(x, types[key], f"{name}.{key}") for key, x in members.items()})


def parse_vif(members: Mapping[str, str], name: str) -> VifEntry:
    """Convert a member of `VIFs`, whose field name is `name`."""
    own = {key: x for key, x in members.items() if not key.startswith(COUNTERPART_PREFIX)}
    other = {k.removeprefix(COUNTERPART_PREFIX): x for k, x in members.items() if k not in own}
    if other and "network" in own:
        reason = f"keys that begin with {COUNTERPART_PREFIX} exclude network"
        raise errors.ValueNotSupported(name, ", ".join(own), reason)
    return replace(parse_entry(VifEntry, own, name), counterpart=other)


def parse_options(members: Mapping[str, str]) -> Options:
    """Convert the parameter `options`."""
    options = parse_entry(Options, members, "options")
    if options.TPM not in {"true", "false", IF_SUPPORTED}:
        raise errors.ValueNotSupported("options.TPM", options.TPM, f"true, false or {IF_SUPPORTED}")
    return options


def parse_cloud_init(members: Mapping[str, str]) -> CloudInit | None:
    """Convert the parameter `cloud_init`; None if it is empty. No error quotes a secret."""
    if not members:
        return None
    entry = parse_entry(_CloudInitEntry, members, "cloud_init")

    def decode(key: str) -> bytes:
        try:
            return b64decode("".join(getattr(entry, key).split()), validate=True)
        except (binascii.Error, ValueError):
            raise errors.InvalidValue(f"cloud_init.{key}", "text that is not base64") from None

    assert_storable(entry.ssh_keys, "cloud_init.ssh_keys")
    settings = CloudInit(
        user_data=decode("user_data"),
        network_config=decode("network_config"),
        ssh_keys=(entry.ssh_keys,),
        user=entry.user,
        password=entry.password,
        address=" ".join(entry.address.replace(",", " ").split()),
        gateway=" ".join(entry.gateway.replace(",", " ").split()),
        dns=tuple(entry.dns.replace(",", " ").split()),
        guest_agent=entry.guest_agent,
    )
    settings = with_parsed_keys(settings)
    validate_cloud_init(settings)
    return settings


# The names by which ordinary calls refer to a member of a record or map, where they differ.
_MEMBER_NAMES: Final = {
    "size": "virtual_size",
    "VDI": "source",
    "VCPUs-max": "VCPUs_max",
    "VCPUs-at-startup": "VCPUs_at_startup",
    "actions-after-crash": "actions_after_crash",
}
# The refusals that do not name a field, each with the member at fault and the reason.
_REFUSALS: Final[Mapping[type[errors.XenApiError], tuple[str, str]]] = {
    errors.InvalidDevice: ("device", "no such device number"),
    errors.DeviceAlreadyExists: ("device", "the VM already has this device"),
    errors.MacInvalid: ("MAC", "expected an address such as 02:00:00:00:00:01"),
    errors.MacStillExists: ("MAC", "another VIF of the VM has this address"),
}


@contextmanager
def naming_field(name: str) -> Iterator[None]:
    """Make the block's errors about bad input name the field of VM.install that caused them.

    `name` is a record or map, such as "disks[0]", or a single value, such as "CDs[0]" or
    "record.tags". Other errors are unchanged.
    """

    def path(member: str) -> str:
        if name.startswith("CDs") or name == "template" or member == "value":
            return name
        if member == "device" and name.startswith("disks"):
            member = "userdevice"
        return f"{name.partition('.')[0]}.{_MEMBER_NAMES.get(member, member)}"

    try:
        yield
    except (errors.InvalidValue, errors.ValueNotSupported, errors.FieldTypeError) as error:
        member, *rest = error.parameters
        is_name = member in _MEMBER_NAMES or member.partition(":")[0].isidentifier()
        field_name = path(member if is_name else "value")
        raise type(error)(field_name, *rest) from error
    except errors.HandleInvalid as error:
        class_name, ref = error.parameters
        field_name = name if "." in name else path(class_name)
        raise errors.InvalidValue(field_name, f"{ref} (no such {class_name})") from error
    except (errors.MemoryConstraintViolation, errors.MemoryConstraintViolationOrder) as error:
        raise type(error)("record.memory_static_max") from error
    except errors.XenApiError as error:
        if type(error) not in _REFUSALS:
            raise
        member, reason = _REFUSALS[type(error)]
        raise errors.InvalidValue(path(member), f"{error.parameters[0]} ({reason})") from error
