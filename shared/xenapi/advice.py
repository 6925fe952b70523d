"""The cause of each XenAPI error in words, with advice for users of the CLI.

In a template, `{n}` is the nth element of ErrorDescription, where 0 is the code. References are
replaced by names. `{n:size}` formats a number of bytes, `{n:or}` joins a list with "or",
`{n:list}` is the list command of a class, and `{n:word}` quotes a name in a command. An error
without a template, or with too few parameters for it, is shown with its raw parameters.

A template begins with the cause, which the audit log and the task list show without the advice.
"""

import re
import shlex
from collections.abc import Callable, Sequence
from typing import Final

from shared.xenapi.wording import describe_field, format_size, readable, readable_parameters

ADVICE: Final[dict[str, str]] = {
    "BACKUP_FAILED": "{1}",
    "BOOTLOADER_FAILED": (
        "{1} cannot boot ({2}): check --kernel and --ramdisk, which are paths on the host."
    ),
    "CANNOT_EVACUATE_HOST": (
        "not all VMs can be migrated off the host: {1}. `vmpool host evacuate HOST --check` explains "
        "why. An update leaves VMs with local disks on their host with `--in-place`, or copies them "
        "after `vmpool pool set evacuation-moves-disks=on`."
    ),
    "CANNOT_CONTACT_HOST": (
        "{1} does not respond: check the machine and its agent (`vmpool host list`)."
    ),
    "CANNOT_RESET_CONTROL_DOMAIN": "{1} is a control domain; only guests can be reset.",
    "DOMAIN_BUILDER_ERROR": (
        "the hypervisor could not create the guest: {3}. See the service log of the host's agent "
        "for details."
    ),
    "DOMAIN_EXISTS": (
        "the host still has a domain for {1}: wait a moment, then check `vmpool vm show`."
    ),
    "EVENTS_LOST": "events were lost: read all objects again.",
    "EVENT_FROM_TOKEN_PARSE_FAILURE": "{1} is not an event token; start with an empty one.",
    "EVENT_SUBSCRIPTION_PARSE_FAILURE": "{1} is not a class that has events.",
    "FAILED_TO_START_EMULATOR": "the hypervisor's emulator for {1} did not start: {3}.",
    "FIELD_TYPE_ERROR": "{1} has a value of the wrong type.",
    "HANDLE_INVALID": "the {1} does not exist: see `vmpool {1:list}`.",
    "HOST_NOT_DISABLED": (
        "the host is still enabled: use `vmpool host reboot` or `host shutdown`, which evacuate it"
        " first."
    ),
    "HOST_IN_USE": (
        "{1} still has VMs: use `vmpool host reboot` or `host shutdown`, which evacuate it first."
    ),
    "HOST_DISABLED": (
        "{1} is disabled and accepts no new VMs: choose another host, or run `vmpool host enable "
        "{1:word}`."
    ),
    "HOST_CANNOT_ATTACH_NETWORK": (
        "{3}: give the host its own address on that network, or choose another network."
    ),
    "HOST_EVACUATE_IN_PROGRESS": "{1} is being evacuated: choose another host, or wait.",
    "HOST_HAS_RESIDENT_VMS": (
        "{1} still has VMs: stop or migrate them first, or reset their power state if the host is "
        "lost (`vmpool vm list`)."
    ),
    "HA_ABORT_NEW_MASTER": (
        "the leadership was not transferred: {1}. See `vmpool master list` for the available "
        "masters."
    ),
    "HA_IS_ENABLED": "high availability is enabled: disable it with `vmpool ha disable`.",
    "DUPLICATE_VM": "the destination pool already has {1}.",
    "HA_NOT_ENABLED": "high availability is disabled: enable it with `vmpool ha enable`.",
    "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN": (
        "after this operation, the pool could not restart all protected VMs if a host fails. See "
        "`vmpool ha plan`. To allow that during maintenance, add --allow-overcommit to `vmpool "
        "host evacuate`, `host disable` or `pool update`. To allow it permanently, run `vmpool "
        "pool-param-set uuid=UUID ha-allow-overcommit=true`."
    ),
    "HOST_IS_LIVE": (
        "{1} may still run guests: stop them with `vmpool vm stop --force`. If `vmpool host list` "
        "shows the host as unreachable, make sure that it is powered off, then run `vmpool host "
        "declare-dead {1:word} --reason WHY`. If its operations are stuck, run `vmpool host recover {1:word}`."
    ),
    "HOST_IS_SLAVE": "this server is a standby master, and the leader is at {1}: use --server.",
    "HOST_NOT_ENOUGH_FREE_MEMORY": (
        "the host has {2:size} of free memory, but {1:size} is required: choose another host, stop"
        " a VM, or reduce this VM's memory."
    ),
    "HOST_NOT_ENOUGH_PCPUS": (
        "the VM has {1} VCPUs, but the host has only {2} CPUs: reduce the number of VCPUs."
    ),
    "HOST_NOT_LIVE": "the host is not live: choose another host (`vmpool host list`).",
    "HOST_OFFLINE": (
        "{1} does not respond: start the host again. If it is permanently powered off, run `vmpool"
        " host declare-dead {1:word} --reason WHY` so that its VMs can start elsewhere."
    ),
    "HOST_STILL_BOOTING": (
        "the pool has no leader yet: try again in a few seconds. If the error persists, the "
        "masters have lost their quorum: run `vmpool doctor` on their machines."
    ),
    "IMPORT_ERROR": "the file cannot be imported: {1}.",
    "IMPORT_ERROR_SOME_CHECKSUMS_FAILED": "the file is damaged: export or copy it again.",
    "INTERNAL_ERROR": (
        "internal server error ({1}): please report it, and include the server's service log."
    ),
    "INVALID_VALUE": "{1:field} cannot be {2}.",
    "CONCURRENT_CHANGE": "{2} of {1} has changed meanwhile, so nothing was changed: check the new "
    "value, and repeat the command.",
    "VM_WOULD_NOT_START": "{1} could not start on any host after this change: {2}. Choose other "
    "values, or repeat the command with --force.",
    "MAP_DUPLICATE_KEY": "{2} already has the key {4}: remove the key first, or set the whole map.",
    "MEMORY_CONSTRAINT_VIOLATION": (
        "the VM's memory limits are out of order (static min ≤ dynamic min ≤ dynamic max ≤ static "
        "max), or too low for any guest."
    ),
    "MEMORY_CONSTRAINT_VIOLATION_ORDER": (
        "the VM's memory limits must be in order (static min ≤ dynamic min ≤ dynamic max ≤ static "
        "max): change its size with `vmpool vm set NAME --memory SIZE`."
    ),
    "MESSAGE_METHOD_UNKNOWN": "the leader does not support {1}, probably because it runs an older "
    "version of vmpool. Finish the update of the pool, and then repeat the command.",
    "MESSAGE_PARAMETER_COUNT_MISMATCH": "{1} takes {2} parameters, but received {3}.",
    "NOT_IMPLEMENTED": "this server does not implement {1}.",
    "NO_HOSTS_AVAILABLE": (
        "no host can run this VM: it needs a live, enabled host with enough free memory (`vmpool "
        "status`)."
    ),
    "NETWORK_ALREADY_CONNECTED": (
        "{1} is already connected to this network through another interface: create a new network."
    ),
    "PIF_ALREADY_BONDED": "the interface is already part of a bond.",
    "MAC_DOES_NOT_EXIST": "no host has {1} available: an interface must not be part of a bridge or a bond.",
    "PIF_BOND_NEEDS_MORE_MEMBERS": "a bond needs at least two interfaces.",
    "PIF_CANNOT_BOND_CROSS_HOST": (
        "specify interfaces of a single host; the other hosts are configured to match."
    ),
    "HOST_HAS_NO_MANAGEMENT_IP": (
        "the host's address is not on any of its bridges (`vmpool pif-list`)."
    ),
    "PIF_DEVICE_NOT_FOUND": (
        "no host is connected to a network through an interface with that name (`vmpool pif-list`)."
    ),
    "PIF_IS_VLAN": "VLANs cannot be nested: specify the network that carries the VLAN.",
    "PIF_VLAN_STILL_EXISTS": "a VLAN uses the interface: destroy the VLAN's network first.",
    "PIF_CONFIGURATION_ERROR": "the host cannot configure the interface: {2}.",
    "PIF_VLAN_EXISTS": "{1} already has a network with this VLAN tag (`vmpool network list`).",
    "VIF_IN_USE": "running VMs use {1}: stop them, or unplug their interfaces.",
    "NETWORK_INCOMPATIBLE_WITH_TRUNKS": "{1} is itself a VLAN: choose the network that carries it.",
    "VLAN_TAG_INVALID": "{1} is not a valid VLAN tag: use 0 to 4094.",
    "OPERATION_BLOCKED": (
        "this operation is blocked for {1}: {2}. `vmpool vm show` lists the blocks. To allow a "
        "deletion, run `vmpool vm set {1:word} --no-deletion-protection`."
    ),
    "OPERATION_NOT_ALLOWED": "operation not allowed: {1}.",
    "OTHER_OPERATION_IN_PROGRESS": (
        "{2} is busy with {3}: wait for that operation, or cancel it with `vmpool task cancel`."
    ),
    "PROVISION_ONLY_ALLOWED_ON_TEMPLATE": "only a template can be provisioned.",
    "POOL_AUTH_ENABLE_FAILED": (
        "the leader cannot use the LDAP directory: {2}. Check the address, the CA and the account."
    ),
    "RBAC_PERMISSION_DENIED": (
        "your role does not allow this ({1} {2}): a role with more permissions is required."
    ),
    "ROLE_ALREADY_EXISTS": "the user already has this role.",
    "ROLE_NOT_FOUND": "the role does not exist, or the user does not have it.",
    "SUBJECT_ALREADY_EXISTS": "a user, group or token with this name already exists.",
    "REVERT_ONLY_ALLOWED_ON_SNAPSHOT": "a VM can be reverted only to a snapshot.",
    "SESSION_AUTHENTICATION_FAILED": "{1} cannot log in: {2}. Check --user and --password-file.",
    "SESSION_INVALID": "the session is no longer valid: try again.",
    "SESSION_NOT_REGISTERED": "register for events first.",
    "DEVICE_ALREADY_ATTACHED": "{1} is already attached to the guest.",
    "PBD_EXISTS": "{2} already has a PBD for {1}, or {1} is local to another host.",
    "DEFAULT_SR_NOT_FOUND": (
        "the pool has no default SR for disks: see docs/how-to/storage.md to set one."
    ),
    "SR_BACKEND_FAILURE": "the storage operation failed: {3}",
    "MEMORY_CONSTRAINT_VIOLATION_MAXPIN": "{1}: set its memory with `vmpool vm set NAME --memory SIZE`.",
    "VM_HOST_INCOMPATIBLE_VIRTUAL_HARDWARE_PLATFORM_VERSION": (
        "{3} requires hardware version {4}, but the hosts support {2}."
    ),
    "VM_IS_USING_NESTED_VIRT": "{1} uses nested virtualization: halt it to change its memory.",
    "SR_FULL": (
        "{1:size} is required, but the SR has only {2:size} above its reserve: free some space, or"
        " choose another SR."
    ),
    "SR_HAS_MULTIPLE_PBDS": "{1} has PBDs on several hosts: destroy all but one first.",
    "SR_HAS_NO_PBDS": "{1} is not plugged on any live host: run `vmpool pbd-plug`.",
    "SR_HAS_PBD": "{1} is still plugged: run `vmpool pbd-unplug` for every host first.",
    "SR_NOT_EMPTY": "the SR still has disks: destroy them first, or forget the SR.",
    "SR_OPERATION_NOT_SUPPORTED": (
        "this SR type does not support the operation: see docs/reference/storage.md."
    ),
    "SR_UUID_EXISTS": "the pool already has the SR {1}.",
    "SR_UNKNOWN_DRIVER": (
        "unknown SR type {1}: see `vmpool sm-list params=type` for the available types."
    ),
    "VBD_CDS_MUST_BE_READONLY": "a CD is read-only: use mode RO.",
    "VBD_IS_EMPTY": "{1} is empty.",
    "VBD_NOT_EMPTY": "{1} already contains a CD: eject it first.",
    "VBD_NOT_REMOVABLE_MEDIA": "{1} is a disk: only CD drives have removable media.",
    "VBD_NOT_UNPLUGGABLE": "{1} cannot be unplugged, because its unpluggable field is false.",
    "LOCATION_NOT_UNIQUE": "the pool already has the disk {2} in {1}.",
    "UNIQUENESS_CONSTRAINT_VIOLATION": (
        "another {1} already has the {2} {3}: omit the value, or choose another."
    ),
    "VCPU_MAX_NOT_CORES_PER_SOCKET_MULTIPLE": (
        "{1} VCPUs are not a multiple of {2} cores per socket. To use a single socket, run `vmpool"
        " vm-param-remove uuid=NAME param-name=platform param-key=cores-per-socket`."
    ),
    "VDI_CONTENT_ID_MISMATCH": (
        "the two disks have no common content: export the whole disk instead."
    ),
    "VDI_INCOMPATIBLE_TYPE": "a disk of type {2} does not support this operation.",
    "VDI_IN_USE": (
        "{1} is in use: halt the VM that uses it. To move it with one VM, detach it from the others "
        "with `vmpool vm detach-disk`."
    ),
    "VDI_IO_ERROR": "the content of the disk could not be transferred: {1}.",
    "VMS_FAILED_TO_COOPERATE": (
        "the guest of {1} did not adjust its memory: it must have booted, and needs the "
        "virtio_balloon driver."
    ),
    "XAPI_HOOK_FAILED": "{1}: {2}; output: {3}",
    "VDI_MISSING": (
        "{2} is missing from {1}: the last scan did not find it. If it is a CD, eject it with "
        "`vmpool vm eject-cd VM`."
    ),
    "SR_ROLLED_BACK": (
        "The SR {1} was replaced by an older copy, so its disks cannot be used. Bring the current "
        "storage back. `vmpool sr accept-rollback SR` shows the loss, and continues with the copy."
    ),
    "VDI_NOT_AVAILABLE": (
        "{1} cannot be used, because the pool was restored and has not found the disk's current "
        "image yet. Run `vmpool pool restore-report` for the required action."
    ),
    "VDI_NOT_IN_MAP": (
        "the host cannot access {1}: specify a destination SR with `vmpool vm migrate --sr`."
    ),
    "VIF_NOT_IN_MAP": "specify a network of the destination pool for {1} in `vif_map`.",
    "VDI_NO_CBT_METADATA": (
        "changed block tracking was disabled: call `VDI.enable_cbt`, then snapshot the disk again."
    ),
    "VDI_IS_SHARABLE": "{1} is shared between VMs, so it cannot be reset when one of them boots.",
    "VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION": (
        "the disk is reset at each boot, so the guest's writes cannot be preserved: halt the VM "
        "first."
    ),
    "VDI_READONLY": "{1} is read-only.",
    "INSTALLATION_INTERRUPTED": "the leader changed before the VM or disk was complete: try again.",
    "TASK_CANCELLED": "the task was cancelled.",
    "UNKNOWN_BOOTLOADER": "no host has the boot loader {2}. Set PV_bootloader to pygrub, or clear it.",
    "UUID_INVALID": "there is no {1} with the UUID {2}: see `vmpool {1:list}`.",
    "JOB_ABORTED": "the job was aborted: {1}.",
    "VALIDATION_ABORTED": "the validation has no result: {1}.",
    "VALUE_NOT_SUPPORTED": "{1:field} cannot be {2}: {3}.",
    "FEATURE_RESTRICTED": (
        "no host of the pool supports this feature ({1}). For TPMs, install swtpm and swtpm-tools."
    ),
    "PCI_DEVICE_IN_USE": "{2} has the PCI device {1}: shut that VM down, or use another device.",
    "PCI_DEVICE_MISSING": (
        "the PCI device {1} is missing, or was replaced: to use a replacement, release it, remove "
        "the address from the VM, and add it again."
    ),
    "PCI_DEVICE_UNAVAILABLE": "the PCI device {1} cannot be passed through: {2}.",
    "VM_HAS_PCI_ATTACHED": (
        "{1} uses PCI devices of its host, so its memory cannot be moved or saved: shut it down "
        "instead."
    ),
    "VM_REQUIRES_PCI_GROUP": (
        "no host can provide {1} with enough devices of the PCI group {2}: release more devices, "
        "and add them to the group."
    ),
    "TOO_MANY_VUSBS": "a VM can have at most {1} USB devices.",
    "USB_ALREADY_ATTACHED": "the device is attached to {2}: detach it first with VUSB.unplug.",
    "USB_GROUP_CONFLICT": "the device is already assigned to a VM.",
    "VM_HAS_VUSBS": (
        "{1} uses USB devices of its host, so it cannot leave that host, and its memory cannot be "
        "saved: remove them with `vmpool vm remove-usb {1:word}`."
    ),
    "VM_REQUIRES_VUSB": (
        "{1} needs its USB device {2}, which the host does not have. To run the VM on another host,"
        " remove the device with `vmpool vm remove-usb {1:word}`. Otherwise check that the device is"
        " plugged in, and that PUSB.passthrough_enabled is set."
    ),
    "VTPM_MAX_AMOUNT_REACHED": "the VM already has a TPM, and can have at most {1}.",
    "VMSS_HAS_VM": "the schedule still has VMs: remove them with `vmpool schedule remove-vm VM`.",
    "VM_ASSIGNED_TO_SNAPSHOT_SCHEDULE": (
        "{1} is in a snapshot schedule: remove it with `vmpool schedule remove-vm {1:word}`."
    ),
    "VM_BAD_POWER_STATE": "{1} is {3}, but must be {2:or}.",
    "VM_BIOS_STRINGS_ALREADY_SET": "the VM's BIOS strings are already set, and cannot be changed.",
    "VM_HAS_NO_SUSPEND_VDI": (
        "the host cannot read the VM's saved memory: resume the VM on the host where it was "
        "suspended, plug the SR, or share suspend_directory between the hosts."
    ),
    "VM_NO_SUSPEND_SR": (
        "there is no storage for the VM's memory: it needs an SR with files, so a SAN, LVM or Ceph "
        "cannot hold it. Specify a directory or NFS SR that is plugged on the VM's host "
        "(suspend_SR of the VM, or suspend_image_SR or default_SR of the pool), or set "
        "suspend_directory in the agent's configuration."
    ),
    "VM_NO_CRASHDUMP_SR": (
        "there is no storage for a crash dump: specify a directory or NFS SR that is plugged on "
        "the VM's host (crash_dump_SR or default_SR of the pool)."
    ),
    "SR_SUSPEND_SPACE_INSUFFICIENT": (
        "the guest's memory needs {2:size}, but the SR has only {3:size} above its reserve: free "
        "some space, or choose another SR."
    ),
    "VM_INCOMPATIBLE_WITH_THIS_HOST": "{1} cannot run on {2}: {3}.",
    "VM_IS_IMMOBILE": (
        "{1} cannot be live-migrated, because nomigrate or nested-virt is set in its platform. To "
        "migrate it anyway, use `vmpool vm migrate --force`."
    ),
    "VM_IS_PROTECTED": (
        '{1} is protected by high availability: set its ha_restart_priority to "" first.'
    ),
    "VM_IS_SNAPSHOT": "{1} is a snapshot.",
    "VM_IS_TEMPLATE": (
        "{1} is a template, which does not run: clone it, or turn it into a VM with `vmpool "
        "template-param-set uuid={1:word} is-a-template=false`."
    ),
    "VM_LACKS_FEATURE": (
        "the guest in {1} does not support this operation: `--force` does not need the guest's "
        "cooperation."
    ),
    "VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED": (
        "this pool's masters cannot reach the masters of the destination pool: check that port 443"
        " is open."
    ),
    "VM_MIGRATE_FAILED": "{1} was not migrated: {4}.",
    "VM_REQUIRES_NETWORK": (
        "{1} needs the network {2}, which the host cannot provide: choose another host, or connect"
        " the host to it. VMs in a host-internal network must stay together: shut them down, or"
        " move their NICs to another network."
    ),
    "BRIDGE_NAME_EXISTS": "another network already uses the bridge {1}.",
    "DEVICE_ALREADY_DETACHED": "{1} is not attached to the guest.",
    "DEVICE_DETACH_TIMEOUT": (
        "the guest has not released {2}; it will be detached when the VM stops."
    ),
    "VM_PCI_BUS_FULL": (
        "{1} has no free hot-plug slot; the device will be attached at the VM's next start."
    ),
    "DEVICE_ALREADY_EXISTS": "the VM already has a device {1}.",
    "INVALID_CIDR_ADDRESS_SPECIFIED": (
        "{1} must be an address with a prefix length, such as 192.0.2.7/24."
    ),
    "INVALID_IP_ADDRESS_SPECIFIED": "{1} must be an IP address.",
    "INVALID_DEVICE": "{1} is not a valid device number: see VM.get_allowed_VIF_devices.",
    "MAC_INVALID": "{1!r} is not a MAC address such as 02:00:00:00:00:01.",
    "MAC_STILL_EXISTS": "another interface of this VM has the address {1}.",
    "CANNOT_ADD_VLAN_TO_BOND_SLAVE": (
        "this interface is part of a bond: create the VLAN on the bond."
    ),
    "HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED": (
        "the VM would depend on {1}, which other hosts cannot access, so high availability could "
        "not restart it there. Use an SR that all hosts have, or first end the VM's protection "
        "with `vmpool vm protect VM --priority off`."
    ),
    "HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED": (
        "the VM would depend on {1}, which other hosts do not have, so high availability could "
        "not restart it there. Use a network that all hosts have, or first end the VM's "
        "protection with `vmpool vm protect VM --priority off`."
    ),
    "VDI_TOO_SMALL": "{1} must have at least {2:size}.",
    "NETWORK_CONTAINS_PIF": (
        "hosts are connected to this network: it is removed when their bridges are removed."
    ),
    "NETWORK_CONTAINS_VIF": "running VMs are on this network: unplug their interfaces first.",
    "VM_REQUIRES_SR": (
        "{1} needs {2}, which the host cannot access. Choose another host, or move the VM with its "
        "disks: `vmpool vm migrate {1:word} --to HOST`, without --sr or with an SR of that host. If "
        "only a CD is affected, eject it with `vmpool vm eject-cd {1:word}`."
    ),
    "VM_SNAPSHOT_WITH_QUIESCE_NOT_SUPPORTED": (
        "quiesced snapshots are not supported: use `vm-snapshot`."
    ),
    "VM_SHUTDOWN_TIMEOUT": (
        "{1} did not shut down within {2} s: power it off with `vmpool vm stop --force`."
    ),
    "XENAPI_MISSING_PLUGIN": (
        "the hosts have no plugin {1}: vmpool does not provide XenServer's plugins."
    ),
}


# Templates for the same codes with only one parameter, such as a VM that cannot be evacuated.
SINGLE_PARAMETER_ADVICE: Final[dict[str, str]] = {
    "HOST_NOT_ENOUGH_FREE_MEMORY": (
        "no other host has enough memory for {1} and the VMs that move with it: stop a VM, or "
        "enable a host."
    ),
}

# The causes that are not the start of their template, or that address the user.
_CAUSES: Final = {
    "CONCURRENT_CHANGE": "{2:field} of {1} had changed meanwhile",
    "PIF_CANNOT_BOND_CROSS_HOST": "the interfaces belong to different hosts",
    "SESSION_NOT_REGISTERED": "the session is not registered for events",
    "VIF_NOT_IN_MAP": "no network of the destination pool was given for {1}",
    "RBAC_PERMISSION_DENIED": "the role does not allow it",
}
# The advice begins at the first clause that does not begin with a parameter.
_CLAUSE_END: Final = re.compile(r"[:.;] (?!\{)| \(`|\.$")
_QUOTED_CODE: Final = re.compile(r"\b([A-Z]+(?:_[A-Z]+)+): ")


class ErrorParameter(str):
    """A parameter of a XenAPI error, with extra format specifiers for the texts in `ADVICE`.

    "size" formats a number of bytes, "or" replaces commas by "or", "list" turns a class name into
    the command that lists its objects, "field" names a field as a user knows it, and "word" quotes
    the text for a shell.
    """

    __slots__ = ()

    def __format__(self, spec: str) -> str:
        match spec:
            case "size":
                return format_size(int(self)) if self.isdecimal() else str(self)
            case "field":
                return describe_field(self)
            case "or":
                return self.replace(", ", " or ")
            case "word":
                return shlex.quote(self.removeprefix("OpaqueRef:"))
            case "list":
                name = "vbd" if self == "drive" else self.lower().replace("_", "-")
                return f"{name} list" if name in {"vm", "host", "task"} else f"{name}-list"
            case _:
                return str(self)


def template_for(description: Sequence[str]) -> str | None:
    """Return the template for an error's code and parameters, if there is one."""
    code = description[0] if description else "INTERNAL_ERROR"
    if code.startswith("SR_BACKEND_FAILURE_"):
        return "{2}. {3}"  # XenServer's numbered codes have a reason, and perhaps a list.
    short_form = SINGLE_PARAMETER_ADVICE.get(code) if len(description) == 2 else None
    return short_form or ADVICE.get(code)


def describe_error(description: Sequence[str], name_of: Callable[[str], str]) -> str:
    """Return the cause of an error, without its code and without advice."""
    if not description:
        return "no cause was recorded"
    description = readable_parameters(description)
    code, *parameters = description
    # A job's error can quote another one, as the CLI shows it.
    words = [_QUOTED_CODE.sub(lambda x: "" if x[1] in ADVICE else x[0], x) for x in description]
    cause = _CAUSES.get(code) or _CLAUSE_END.split(template_for(description) or "")[0]
    try:
        text = cause.format(*(ErrorParameter(word or "empty") for word in words))
    except IndexError:
        text = ""
    if not text:  # A client may have set any text as the error of its task.
        name = code.replace("_", " ").lower() if code.isupper() else code
        text = f"{name} ({', '.join(parameters)})" if parameters else name
    return readable(text, name_of).removesuffix(".")
