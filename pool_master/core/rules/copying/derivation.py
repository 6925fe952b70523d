"""Defines what a VM inherits when it is cloned, snapshotted, reverted, imported or migrated.

One table covers all these derivations. Its rows are the parts of a VM: a field of the record, a key
of a map field (such as `other_config:mac_seed`), or a device. A setting without a row is always
preserved. Code that derives one VM from another takes the settings from `derive_config`, and
reports the result of `describe_changes` to the user.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final

from pool_master.core.log.events import FieldSet
from pool_master.core.rules.hardware.cloud_init import cloud_identity
from pool_master.core.schema.ranges import clamp_record
from pool_master.core.state.alert import AlertRaised, new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig, new_generation_id
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.settings.definitions import (
    ALLOWED_HOSTS,
    BACKUP_EXPECT,
    FILESYSTEM_FULL,
    MAINTENANCE,
    NEEDS,
    PCI_ADDRESSES,
    PCI_GROUPS,
    PCI_REQUESTS_MAX,
    PREFERRED_HOSTS,
    READY_ADDRESS,
    RTO,
    START_AT,
    STATIC_ADDRESS,
    STOP_AT,
    VM_BALANCE,
)
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import NULL_HOST, NULL_SR, derive
from shared.xenapi.vm_keys import FOLDER


class Derivation(StrEnum):
    """A way in which a VM is derived from another VM. The values are descriptions for the docs."""

    CLONE = "VM.clone and VM.copy, also of a template"
    SNAPSHOT = "VM.snapshot and VM.checkpoint"
    REVERT = "VM.revert"
    IMPORT_AS_COPY = "restored or imported while the original may still exist"
    IMPORT_AS_ORIGINAL = "restored or imported in place of the original, which no longer exists"
    BACKUP_CHECK = "booted briefly in an isolated network to verify a backup"
    MIGRATION = "migrated to another pool"
    SITE_REPLICA = "stored as a replica of another pool's VM, for disaster recovery"


class PartPolicy(StrEnum):
    """The treatment of a part of a VM: preserved, regenerated, filtered or cleared."""

    KEPT = "kept"
    NEW = "new"
    # Preserved if the object that it refers to exists in this pool, and otherwise cleared.
    HERE = "here"
    NONE = "none"
    # The reverted VM keeps its current value.
    OWN = "own"


MAC: Final = "VIF.MAC"
PREFERRED: Final = f"other_config:{PREFERRED_HOSTS.key}"
ALLOWED: Final = f"other_config:{ALLOWED_HOSTS.key}"
ADDRESS: Final = f"other_config:{READY_ADDRESS.key}"
STATIC: Final = f"other_config:{STATIC_ADDRESS.key}"
PCI_LIST: Final = f"other_config:{PCI_ADDRESSES.key}"
PCI_GROUP_LIST: Final = f"other_config:{PCI_GROUPS.key}"
START: Final = f"other_config:{START_AT.key}"
STOP: Final = f"other_config:{STOP_AT.key}"
_VM_POLICIES: Final = tuple(
    f"other_config:{setting.key}"
    for setting in (BACKUP_EXPECT, FILESYSTEM_FULL, MAINTENANCE, RTO, VM_BALANCE)
)
# The columns are the members of `Derivation`, in order. Clones follow VM.clone's docstring. A
# migrated guest keeps its identity. A new generation ID shows Windows domain controllers that they
# were rolled back. A clone gets no TPM state, because a secret that two VMs share is no longer
# secret. A restored VM keeps its TPM, because its encrypted disks are useless without it.
TABLE: Final[Mapping[str, str]] = {
    # Identity: the parts that distinguish this VM from all others.
    "uuid":                          "new   new   kept  new   kept  new   kept  kept",
    "other_config:mac_seed":         "new   kept  kept  new   kept  kept  kept  kept",
    MAC:                             "new   kept  kept  new   kept  kept  kept  kept",
    "platform:cloud-init":           "new   kept  kept  new   kept  kept  kept  kept",
    "generation_id":                 "new   kept  new   new   new   new   kept  kept",
    ADDRESS:                         "none  kept  kept  none  kept  none  kept  kept",
    STATIC:                          "none  kept  kept  none  kept  kept  kept  kept",
    "VTPM":                          "none  kept  kept  kept  kept  kept  kept  kept",
    # The RTC offset matches the time zone state on the guest's disks, so it stays with them.
    "platform:timeoffset":           "kept  kept  kept  kept  kept  kept  kept  kept",
    # Hardware: a guest finds its NICs and disks by these. Serial numbers derive from `userdevice`.
    "platform:machine-type":         "kept  kept  kept  kept  kept  kept  kept  kept",
    "platform:device-addresses":     "kept  kept  kept  kept  kept  kept  kept  kept",
    "VIF.device":                    "kept  kept  kept  kept  kept  kept  kept  kept",
    "VBD.userdevice":                "kept  kept  kept  kept  kept  kept  kept  kept",
    # Placement: references to hosts and SRs of this pool.
    "affinity":                      "kept  kept  kept  here  here  here  here  none",
    "suspend_SR":                    "none  kept  kept  here  here  here  here  none",
    PREFERRED:                       "kept  kept  kept  here  here  here  here  kept",
    ALLOWED:                         "kept  kept  own   here  here  here  here  kept",
    # PCI devices: an address does not identify hardware, so no other VM inherits one.
    "PCI_bus":                       "none  kept  own   none  none  none  none  none",
    PCI_LIST:                        "none  kept  own   none  none  none  none  none",
    PCI_GROUP_LIST:                  "kept  kept  own   here  here  none  none  none",
    # Organization: backup schedules and scopes select VMs by these.
    "tags":                          "kept  kept  own   kept  kept  kept  kept  kept",
    f"other_config:{FOLDER}":        "kept  kept  own   kept  kept  kept  kept  kept",
    # Policies: automatic actions of the pool, and restrictions that users have set.
    "ha_restart_priority":           "kept  none  own   none  kept  none  none  kept",
    "ha_always_run":                 "none  none  own   none  none  none  none  none",
    "other_config:auto_poweron":     "kept  kept  own   none  kept  none  kept  kept",
    "groups":                        "none  none  own   none  here  none  none  none",
    "order":                         "none  kept  own   kept  kept  kept  kept  kept",
    "start_delay":                   "none  kept  own   kept  kept  kept  kept  kept",
    "shutdown_delay":                "none  kept  own   kept  kept  kept  kept  kept",
    f"other_config:{NEEDS.key}":     "none  kept  own   kept  kept  none  kept  kept",
    START:                           "none  kept  own   none  kept  none  kept  kept",
    STOP:                            "none  kept  own   none  kept  none  kept  kept",
    "snapshot_schedule":             "none  none  own   none  here  none  none  none",
    "quiesce":                       "kept  kept  own   kept  kept  kept  kept  kept",
    **dict.fromkeys(_VM_POLICIES,    "kept  kept  own   kept  kept  kept  kept  kept"),
    "blocked_operations":            "none  none  own   none  kept  none  kept  kept",
    "replication":                   "none  none  own   none  none  none  none  none",
    "pending_changes":               "none  none  none  none  none  none  none  none",
    # History: snapshots, and markers that vmpool has set.
    "snapshots":                     "none  none  own   none  none  none  none  none",
    "other_config:default_template": "none  kept  kept  none  kept  none  kept  kept",
}  # fmt: skip
# The parts whose loss is reported to the user, with their display names.
REPORTED_PARTS: Final = {
    "ha_restart_priority": "HA protection",
    "other_config:auto_poweron": "automatic start after a power failure",
    START: "scheduled starts",
    STOP: "scheduled stops",
    STATIC: "static address",
    "groups": "VM groups",
    "affinity": "preferred host",
    PREFERRED: "preferred hosts",
    ALLOWED: "allowed hosts",
    "PCI_bus": "PCI devices",
    PCI_LIST: "PCI devices",
    PCI_GROUP_LIST: "PCI devices",
    "blocked_operations": "blocked operations",
}
_COLUMNS: Final = {way: number for number, way in enumerate(Derivation)}
_NULL: Final = {"affinity": NULL_HOST, "suspend_SR": NULL_SR}


def part_policy(part: str, derivation: Derivation) -> PartPolicy:
    """Return the policy for a part of a VM in a derivation; KEPT if `TABLE` has no row."""
    return (
        PartPolicy(TABLE[part].split()[_COLUMNS[derivation]]) if part in TABLE else PartPolicy.KEPT
    )


def derive_config(
    derivation: Derivation,
    old: VmConfig,
    *,
    pool: Pool,
    identity: str,
    name: str = "",
    own: VmConfig | None = None,
) -> VmConfig:
    """Return the settings of a VM that is derived from a VM with the settings `old`.

    `TABLE` determines which settings are preserved, regenerated, filtered or cleared. Numbers are
    clamped, because a backup or another pool can hold values outside their ranges.

    Args:
        identity: the command's ID, from which regenerated values are derived.
        name: the new VM's name; "" keeps the old name.
        own: the current settings of the VM; required for a revert, and otherwise unused.
    """
    new = apply_part_policies(derivation, old, pool=pool, identity=identity, name=name, own=own)
    return clamp_record("VM", new)[0]


def apply_part_policies(
    derivation: Derivation,
    old: VmConfig,
    *,
    pool: Pool,
    identity: str,
    name: str = "",
    own: VmConfig | None = None,
) -> VmConfig:
    """Return the settings `old` with the derivation's policy applied to each part.

    `TABLE` determines which parts are preserved, regenerated, filtered or cleared. Unlike in
    `derive_config`, numbers are not clamped.

    Args:
        identity: the command's ID, from which regenerated values are derived.
        name: the new VM's name; "" keeps the old name.
        own: the current settings of the VM, for a revert only.
    """
    new = with_changes(old, name_label=name or old.name_label)
    for part in TABLE:
        field, _, key = part.partition(":")
        policy = part_policy(part, derivation)
        if field not in VmConfig.__struct_fields__ or policy is PartPolicy.KEPT:
            continue
        current = getattr(new, field)
        value = current.get(key, "") if key else current
        if policy is PartPolicy.OWN:
            assert own is not None, "only a revert uses the VM's current settings"
            value = getattr(own, field).get(key, "") if key else getattr(own, field)
        elif policy is PartPolicy.NEW:
            value = _regenerate(part, value, new, identity)
        elif policy is PartPolicy.HERE:
            value = _filter_to_pool(part, value, pool)
        else:
            value = _NULL.get(part, type(value)())
        if key:
            rest = {name: text for name, text in current.items() if name != key}
            value = {**rest, key: value} if value else rest
        new = with_changes(new, **{field: value})
    return new


def _regenerate(part: str, current: str, config: VmConfig, identity: str) -> str:
    """Return a new value for a setting that must be unique, such as the generation ID.

    Args:
        part: the field, or "field:key" for an entry of a map.
        current: the old value. A VM without a cloud-init identity gets none.
        config: the new VM's settings. Its name becomes the cloud-init host name.
        identity: the command's ID, from which the value is derived.
    """
    if part == "generation_id":
        return new_generation_id(config, identity)
    if part == "platform:cloud-init":
        return current and cloud_identity(config.name_label, derive(identity, "VM"))
    return derive(identity, part.rpartition(":")[2])


def _filter_to_pool(part: str, value: str, pool: Pool) -> str:
    """Return the value without its references to objects that this pool does not have."""
    if part == PCI_GROUP_LIST:
        uuids = PCI_GROUPS.values.read(value)[:PCI_REQUESTS_MAX]
        return ",".join(uuid for uuid in uuids if ("PCI_group", uuid) in pool.uuids)
    if part in _NULL:
        return value if value in pool.hosts or value in pool.srs else _NULL[part]
    return ",".join(uuid for uuid in PREFERRED_HOSTS.values.read(value) if pool.host_of_uuid(uuid))


def renew_generation_id(vm: Vm, identity: str) -> list[FieldSet]:
    """Return the event that changes the VM's generation ID; no event if the VM has none.

    The new ID shows the guest that its disks were rolled back.
    """
    new = new_generation_id(vm.config, identity)
    if new == vm.config.generation_id:
        return []
    return [FieldSet(object_class="VM", ref=vm.ref, field="generation_id", value=new)]


def describe_changes(derivation: Derivation, old: VmConfig, new: VmConfig) -> list[str]:
    """Return sentences that report new MAC addresses and important settings that the new VM lost."""
    lost = [
        label
        for part, label in REPORTED_PARTS.items()
        if _part_value(part, old) and not _part_value(part, new)
    ]
    return [
        *(["It has new MAC addresses."] if part_policy(MAC, derivation) is PartPolicy.NEW else []),
        *(
            [f"These settings were not carried over: {', '.join(dict.fromkeys(lost))}."]
            if lost
            else []
        ),
    ]


def parts_omitted_from_export(pool: Pool, vm: Vm) -> list[str]:
    """Return the reported parts that an export of the VM lacks.

    An export has no references to hosts. A running VM is exported from a snapshot, which lacks more.
    """
    origin, exported = pool.vms.get(vm.snapshot_of, vm), with_changes(vm.config, affinity=NULL_HOST)
    return [
        x for x in REPORTED_PARTS if _part_value(x, origin.config) and not _part_value(x, exported)
    ]


def import_alert(vm_uuid: str, name: str, sentences: list[str], identity: str) -> list[AlertRaised]:
    """Return the event for a VM_IMPORTED alert with these sentences; no event if there are none.

    `name` is the VM's name. The alert's reference is derived from `identity`.
    """
    if not sentences:
        return []
    text, cls = f"{name}: {' '.join(sentences)}", MessageClass.VM
    return [new_alert_event(identity, catalog.VM_IMPORTED, text, cls=cls, obj_uuid=vm_uuid)]


def _part_value(part: str, config: VmConfig) -> Any:
    """Return the value of a part in a VM's settings; None if it is absent or the null host."""
    field, _, key = part.partition(":")
    held = getattr(config, field, None)
    value = held.get(key) if key and held else held
    return value if value != NULL_HOST else None
