"""What becomes of each part of a VM that is made a second time, or made again: one table for all ways.

A part is a member of the VM's record, a key of one of its maps, as `other_config:mac_seed`, or a device. What has no row is
a setting, and is kept on each way. Whoever makes a VM of another one takes its settings from `remade`, and tells people what
`changes_of` returns.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final

from pool_master.core.log.events import FieldSet
from pool_master.core.rules.cloud_init import cloud_identity
from pool_master.core.rules.state_keys import without_state_keys
from pool_master.core.schema.ranges import clamp_record
from pool_master.core.state.alert import AlertRaised, alert_raised
from pool_master.core.state.changed import changed
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig, new_generation_id
from shared.protocol.settings import (
    ALLOWED_HOSTS,
    NEEDS,
    PREFERRED_HOSTS,
    READY_ADDRESS,
    START_AT,
    STOP_AT,
)
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import NULL_HOST, NULL_SR, derive


class Way(StrEnum):
    """How a VM is made of another one."""

    CLONE = "VM.clone and VM.copy, also of a template"
    SNAPSHOT = "VM.snapshot and VM.checkpoint"
    REVERT = "VM.revert"
    SECOND = "restored or imported while the old one may be there"
    AGAIN = "restored or imported in place of the old one, which is gone"
    CHECK = "booted for a moment in a network without others, to prove a backup"
    LEAVES = "migrated to another pool"
    STANDBY = "kept for another pool, in case its site is lost"


class Fate(StrEnum):
    """What becomes of a part."""

    KEPT = "kept"
    NEW = "new"
    # Kept if this pool has what it names, or else left out.
    HERE = "here"
    NONE = "none"
    # As the VM that is reverted has it now.
    OWN = "own"


MAC: Final = "VIF.MAC"
PREFERRED: Final = f"other_config:{PREFERRED_HOSTS.key}"
ALLOWED: Final = f"other_config:{ALLOWED_HOSTS.key}"
ADDRESS: Final = f"other_config:{READY_ADDRESS.key}"
START: Final = f"other_config:{START_AT.key}"
STOP: Final = f"other_config:{STOP_AT.key}"
# The columns are the ways, in their order. Clones are as XenAPI reference 1.2 has them. A running guest stays what it is. By
# the generation id Windows domain controllers notice that time has gone back. A secret that two machines have is none; but
# encrypted disks from a backup are of no use without their TPM.
TABLE: Final[Mapping[str, str]] = {
    # Identity: what tells this machine from all others.
    "uuid":                          "new   new   kept  new   kept  new   kept  kept",
    "other_config:mac_seed":         "new   kept  kept  new   kept  kept  kept  kept",
    MAC:                             "new   kept  kept  new   kept  kept  kept  kept",
    "platform:cloud-init":           "new   kept  kept  new   kept  kept  kept  kept",
    "generation_id":                 "new   kept  new   new   new   new   kept  kept",
    ADDRESS:                         "none  kept  kept  none  kept  none  kept  kept",
    "VTPM":                          "none  kept  kept  kept  kept  kept  kept  kept",
    # Place: where it is in this pool.
    "affinity":                      "kept  kept  kept  here  here  here  here  none",
    "suspend_SR":                    "none  kept  kept  here  here  here  here  none",
    PREFERRED:                       "kept  kept  kept  here  here  here  here  kept",
    ALLOWED:                         "kept  kept  own   here  here  here  here  kept",
    # Care: what the pool does for it, and what people have ordered or forbidden.
    "ha_restart_priority":           "kept  none  own   none  kept  none  none  kept",
    "ha_always_run":                 "none  none  own   none  none  none  none  none",
    "other_config:auto_poweron":     "kept  kept  kept  none  kept  none  kept  kept",
    "groups":                        "none  none  own   none  here  none  none  none",
    "order":                         "none  kept  kept  kept  kept  kept  kept  kept",
    "start_delay":                   "none  kept  kept  kept  kept  kept  kept  kept",
    "shutdown_delay":                "none  kept  kept  kept  kept  kept  kept  kept",
    f"other_config:{NEEDS.key}":     "none  kept  own   kept  kept  none  kept  kept",
    START:                           "none  kept  own   none  kept  none  kept  kept",
    STOP:                            "none  kept  own   none  kept  none  kept  kept",
    "snapshot_schedule":             "none  none  own   none  here  none  none  none",
    "blocked_operations":            "none  none  own   none  kept  none  kept  kept",
    "replication":                   "none  none  own   none  none  none  none  none",
    # History: what was, and what vmpool has noted about it.
    "snapshots":                     "none  none  own   none  none  none  none  none",
    "other_config:default_template": "none  kept  kept  none  kept  none  kept  kept",
}  # fmt: skip
# What people miss, and how they call it.
MISSED: Final = {
    "ha_restart_priority": "protection by high availability",
    "other_config:auto_poweron": "start after a power failure",
    START: "scheduled starts",
    STOP: "scheduled stops",
    "groups": "VM groups",
    "affinity": "preferred host",
    PREFERRED: "preferred hosts",
    ALLOWED: "hosts to which it is bound",
    "blocked_operations": "blocked operations",
}
IMPORTED: Final = "VM_IMPORTED"
INFORMATION: Final = 5
_COLUMNS: Final = {way: number for number, way in enumerate(Way)}
_NULL: Final = {"affinity": NULL_HOST, "suspend_SR": NULL_SR}


def fate_of(part: str, way: Way) -> Fate:
    """Return what becomes of a part on a way."""
    return Fate(TABLE[part].split()[_COLUMNS[way]]) if part in TABLE else Fate.KEPT


def remade(
    way: Way,
    old: VmConfig,
    *,
    pool: Pool,
    identity: str,
    name: str = "",
    own: VmConfig | None = None,
) -> VmConfig:
    """Return the settings of a VM that is made of one with the `old` ones; it is called the same unless it gets a `name`.

    What is new derives from `identity`, the command's. `own` are the settings of the VM that is reverted.
    Numbers are clamped, because an older log or another pool can hold values outside their ranges.
    """
    new = apply_fates(way, old, pool=pool, identity=identity, name=name, own=own)
    return clamp_record("VM", new)[0]


def apply_fates(
    way: Way,
    old: VmConfig,
    *,
    pool: Pool,
    identity: str,
    name: str = "",
    own: VmConfig | None = None,
) -> VmConfig:
    """Return the settings after `TABLE` is applied, as `remade` does, but without clamping numbers."""
    # The pool's own state is never copied (I36).
    other_config = without_state_keys(old.other_config)
    new = changed(old, name_label=name or old.name_label, other_config=other_config)
    for part in TABLE:
        field, _, key = part.partition(":")
        fate = fate_of(part, way)
        if field not in VmConfig.__struct_fields__ or fate is Fate.KEPT:
            continue
        held = getattr(new, field)
        value = held.get(key, "") if key else held
        if fate is Fate.OWN:
            assert own is not None, "only a revert takes what the VM has now"
            value = getattr(own, field).get(key, "") if key else getattr(own, field)
        elif fate is Fate.NEW:
            value = _new(part, value, new.name_label, identity)
        elif fate is Fate.HERE:
            value = _if_here(part, value, pool)
        else:
            value = _NULL.get(part, type(value)())
        if key:
            rest = {name: text for name, text in held.items() if name != key}
            value = {**rest, key: value} if value else rest
        new = changed(new, **{field: value})
    return new


def _new(part: str, held: str, name: str, identity: str) -> str:
    if part == "generation_id":
        return new_generation_id(held, identity)
    if part == "platform:cloud-init":
        return held and cloud_identity(name, derive(identity, "VM"))
    return derive(identity, part.rpartition(":")[2])


def _if_here(part: str, held: str, pool: Pool) -> str:
    """Return what of the value this pool has."""
    if part in _NULL:
        return held if held in pool.hosts or held in pool.srs else _NULL[part]
    return ",".join(uuid for uuid in PREFERRED_HOSTS.values.read(held) if pool.host_of_uuid(uuid))


def time_gone_back(vm: Vm, identity: str) -> list[FieldSet]:
    """Return the event by which the VM's guest notices that it goes on with older disks."""
    new = new_generation_id(vm.config.generation_id, identity)
    if new == vm.config.generation_id:
        return []
    return [FieldSet(object_class="VM", ref=vm.ref, field="generation_id", value=new)]


def changes_of(way: Way, old: VmConfig, new: VmConfig) -> list[str]:
    """Return what people have to know of the new VM, in sentences."""
    missed = [called for part, called in MISSED.items() if _at(part, old) and not _at(part, new)]
    return [
        *(["It has new MAC addresses."] if fate_of(MAC, way) is Fate.NEW else []),
        *([f"It came without its {', '.join(dict.fromkeys(missed))}."] if missed else []),
    ]


def told(vm_uuid: str, name: str, said: list[str], identity: str) -> list[AlertRaised]:
    """Return the message about the new VM that says this, if there is anything to say."""
    if not said:
        return []
    text, about = f"{name}: {' '.join(said)}", MessageClass.VM
    return [
        alert_raised(identity, IMPORTED, text, priority=INFORMATION, cls=about, obj_uuid=vm_uuid)
    ]


def _at(part: str, config: VmConfig) -> Any:
    field, _, key = part.partition(":")
    held = getattr(config, field, None)
    value = held.get(key) if key and held else held
    return value if value != NULL_HOST else None
