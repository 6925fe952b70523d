"""The parameters of VM.install, and errors that name the field at fault."""

import binascii
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final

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
    from the template's or from the defaults. If the call fails, the pool removes everything that it
    has created. The parameters are not written to the event log. The pool makes the ordinary calls,
    such as VM.clone and VBD.create, with the caller's rights.

    ```python
    session.xenapi.VM.install(
        template,
        {"name_label": "web", "memory_static_max": str(2 << 30), "tags": ["shop"]},
        [{"template_disk": "0", "virtual_size": str(20 << 30)}],
        [iso],
        [{"network": network}],
    )
    ```

    The VM gets the disks and NICs of `template`, and the disks in its `other_config:disks`. If the
    template has a TPM, the VM gets an empty one. `CDs` are VDIs. Empty drives of the template are
    used first, and only the first CD is bootable.

    Without a template, `record` needs `memory_static_max` as well as `name_label`, and is passed to
    VM.create. With a template, each value that differs is set with its setter, and needs that
    setter's role. Maps are merged, and tags are added. Settings with which no host could start the
    VM are refused, unless the template already has such settings or the record has a `uuid`.
    `memory_static_max` is the default of the dynamic limits, and each of `VCPUs_max` and
    `VCPUs_at_startup` is the default of the other. The firmware is `HVM_boot_params:firmware`, and
    the folder is `other_config:folder`. A UEFI VM without variables gets boot entries if a disk has
    a `source`, or the record has a `uuid` (docs/how-to/uefi.md#boot-entries-of-imported-vms).

    Each member of `disks` has these keys:

    - `virtual_size`, `SR`, `type`: as in VDI.create. The default SR is that of `options`, or else
      the pool's.
    - `name_label`: by default `NAME disk`, with a number if there are several. A name that another
      disk of the VM has gets a number too.
    - `userdevice`, `bootable`: as in VBD.create. By default, the next free number and true.
    - `source`: a VDI to clone or copy, `upload` or `import_file`. A smaller copy or file grows to
      `virtual_size`, and a larger VDI is refused. Without a source, the disk is empty.
    - `template_disk`: changes the template's disk with this index instead of adding one. The disks
      in `other_config:disks` count first, and a `source` replaces them. An existing disk can only
      grow or be renamed.

    Each member of `VIFs` has these keys:

    - `network`, `MAC`, `disconnected`: as in VIF.create. If the record has a `uuid`, a `MAC` that
      another VM has is refused.
    - `security_groups`: the names for VIF.set_security_groups, separated by commas.
    - `device`: by default, the next free number. The number of a template's NIC changes that NIC,
      or removes it if `network` is NULL.
    - `network:KEY`: instead of `network`, the description of a foreign network for VM.import_VIF.
      The NIC is omitted if the caller may not create that network.

    `options` has these keys:

    - `SR`: the SR of all new disks that name none, and of those in `other_config:disks`.
    - `full_copy`: with `true`, the template's disks are copied to `SR` instead of cloned. They are
      also copied if the host of `record.affinity`, or else a host with `SR`, cannot access them.
      Without `SR`, the pool then chooses one on that host. The template's CDs that no host with
      `SR` can access are ejected.
    - `TPM`: `true`, `false` or `if_supported`.
    - `detect_firmware`, `detect_OS`: with `true`, the partition table of the first new disk can
      select UEFI, or the `platform` keys for Windows. The record's keys take precedence.
    - `assert_can_start`: with `true`, the call is refused if VM.start would be. Without `SR` and
      `record.affinity`, the pool first tries a full copy of the template on the three other hosts
      with the most free memory.

    `cloud_init` has these keys:

    - `user_data`, `network_config`: in base64. The VM gets a seed disk in the SR of its first disk,
      instead of a copy of the template's seed disk, from which it inherits omitted settings
      (docs/how-to/cloud-images.md#set-the-user-the-password-and-the-address).
    - `ssh_keys`: public keys, one per line.
    - `user`, `password`: the user that replaces the image's default user, and its password, of
      which the guest gets only a hash. The user is recorded in `other_config:login-user`.
    - `address`, `gateway`, `dns`: static addresses with prefix lengths for the first NIC, one
      gateway for each IP version, and up to three DNS servers, separated by spaces or commas. They
      exclude `network_config`. The addresses are recorded in `other_config:static-address`.
    - `guest_agent`: with `true`, the guest installs the QEMU guest agent at its first boot.

    `OVF_properties` is the OVF environment of a VM without a template: at most 1,000 properties and
    512 KiB (docs/how-to/import-and-export.md#ovf-properties). Its disk has the key
    `ovf-environment` in `VBD.other_config`, with which a read-only disk appears as a CD drive.

    The pool first tries the whole installation on a copy of its state. A refusal therefore creates
    nothing, not even a task for `Async.VM.install`. Bad input is INVALID_VALUE, VALUE_NOT_SUPPORTED
    or FIELD_TYPE_ERROR, whose first parameter names the field, such as `disks[1].virtual_size`.
    Memory sizes keep their MEMORY_CONSTRAINT_VIOLATION codes, with the parameter
    `record.memory_static_max`. Unlike VM.create, the call refuses unknown fields. Other refusals
    have the code of the ordinary call.

    After a later failure or task.cancel, the task ends when the pool has removed the new objects. A
    disk that cannot be deleted at that time is deleted later. A VM whose start was accepted is
    never removed. A leader change fails the task with INSTALLATION_INTERRUPTED. A call that repeats
    an `Idempotency-Key` gets the outcome of the first call, so use a new key to try again.

    Uploads need `Async.VM.install`:

    1. Wait until the task's `other_config:uploads` lists the disks, separated by spaces.
    2. Fill each `upload` disk with `PUT /import_raw_vdi`. Create each `import_file` disk with
       `PUT /import_file?installation=TASK`. Do not pass the installation as `task_id`.
    3. Add `uploads_complete` with the value `true` to the task's `other_config`, and wait for the
       task.

    The installation fails with VDI_IO_ERROR if an upload breaks, or if no upload is running and the
    task has not changed for 60 seconds. task.set_progress counts as a change.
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
    security_groups: str | None = None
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


def parse_entry[Entry](kind: type[Entry], members: Mapping[str, str], name: str) -> Entry:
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
        except binascii.Error, ValueError:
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
