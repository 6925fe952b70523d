"""VM.import_record: creates a VM from the records in a backup or an export.

Whether the new VM keeps the identity of the original depends on the import mode, and on whether the
original still exists (rules/copying/derivation.py). The VM and all its devices are created in one
batch of events, so a failure never leaves a partial VM to clean up. Alerts about the new VM list
the settings that were dropped or adjusted.

- A restored VM keeps its identity if its pool no longer has that UUID or MAC seed, or with
  `restore=true`. In another pool it gets new MAC addresses, unless the user confirms that the old
  pool is off.
- Networks are matched by UUID, name or mapping, and by a bridge's name only if that was chosen
  explicitly. A missing one fails a restore, and an import gets an internal network.
- An alert lists the lost settings. `generation_id` changes with each return to an earlier state.
- A copy with a static address gets `VIF.disconnected`. The locking mode `disabled` would overwrite
  its lock, and only a pool-operator could connect it.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Annotated, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.vbd import create as create_vbd
from pool_master.core.devices.vif import create as create_vif
from pool_master.core.devices.vif import created_vif
from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.vm_group_events import VmGroupsSet
from pool_master.core.networks.networks import create as create_network
from pool_master.core.networks.networks import created_network
from pool_master.core.protection.snapshot_schedules.methods import set_snapshot_schedule
from pool_master.core.rules.access.protected_settings import drop_forbidden, role_of_actor
from pool_master.core.rules.calls import call
from pool_master.core.rules.copying.adjustments import (
    adjust_record,
    adjust_vm,
    label_with_device,
    report_adjustments,
)
from pool_master.core.rules.copying.derivation import (
    MAC,
    Derivation,
    PartPolicy,
    describe_changes,
    import_alert,
    part_policy,
)
from pool_master.core.rules.copying.seed_disks import require_seed_checks
from pool_master.core.rules.lookup import network_of
from pool_master.core.rules.managed_state import assert_pool_operator, owning_job, set_state
from pool_master.core.rules.networks.address_conflicts import static_addresses
from pool_master.core.rules.networks.adopted_nics import follow_macs
from pool_master.core.rules.networks.mac import generated_mac
from pool_master.core.rules.networks.network_mapping import counterpart
from pool_master.core.rules.networks.security_groups import derived_vif
from pool_master.core.rules.networks.vifs import is_mac_in_use, vifs_of
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import (
    NO_ENTRIES,
    STRING,
    StringMap,
    command,
    map_of,
    record_of,
    set_of,
)
from pool_master.core.state.lost_disk import LostDisk
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import VbdConfig
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.creation import (
    CONSTRUCTOR_MEMBERS,
    NewVm,
    created_vm,
    incarnation_upper_bound,
    memory_lost_alert,
    new_vm,
)
from pool_master.core.vm.hardware_identity import record_existing_vm
from shared.backup.managed_state import OwningJob, recovery_job
from shared.limits.names import is_uuid
from shared.xenapi.enums import ImportMode, JobPurpose, PowerState, Role
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    InvalidValue,
    OperationNotAllowed,
)
from shared.xenapi.refs import (
    NULL_NETWORK,
    NULL_VMSS,
    NetworkRef,
    VmGroupRef,
    VmRef,
    VmssRef,
    derive,
)

_DERIVATION_BY_MODE: Final = {
    ImportMode.IMPORT: Derivation.IMPORT_AS_COPY,
    ImportMode.PRESERVE: Derivation.IMPORT_AS_ORIGINAL,
    ImportMode.CHECK: Derivation.BACKUP_CHECK,
    ImportMode.VALIDATION: Derivation.IMPORT_AS_COPY,
}
_JOB_BY_MODE: Final = {
    ImportMode.CHECK: JobPurpose.BOOT_TEST,
    ImportMode.RESTORE: JobPurpose.RESTORE,
    ImportMode.VALIDATION: JobPurpose.VALIDATION,
}
_Networks = dict[str, dict[str, str]]


class ImportedVm(NewVm, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The record of the original VM, as passed to VM.import_record."""

    groups: tuple[VmGroupRef, ...] = ()
    snapshot_schedule: VmssRef = NULL_VMSS
    last_boot_CPU_flags: StringMap = NO_ENTRIES
    lost_disks: StringMap = NO_ENTRIES


@call(command, role=Role.VM_ADMIN, result=created_vm)
def import_record(
    pool: Pool,
    context: Context,
    args: Annotated[ImportedVm, record_of("VM")],
    *,
    VBDs: Annotated[tuple[VbdConfig, ...], set_of(record_of("VBD"))],
    VIFs: Annotated[tuple[VifConfig, ...], set_of(record_of("VIF"))],
    networks: Annotated[_Networks, map_of(STRING, map_of(STRING, STRING))],
    pool_uuid: str = "",
    mode: ImportMode = ImportMode.IMPORT,
    job_id: str = "",
) -> list[ev.Event]:
    """vmpool extension: create and return a halted VM from another VM's records.

    `mode` decides whether the new VM keeps the original's identity. With "restore", it does if
    `pool_uuid` (the original's pool) is this pool and the original no longer exists. With
    "preserve" it always does, and with "import" it never does. "check" creates a temporary VM for a
    boot test, and "validation" one for a validation. With these two and "restore", a pool-operator
    can name the VM's job as `job_id`. After "restore" and "preserve", the pool does not start the
    VM automatically until a user has started it once.

    Each VIF names its network by reference, or by a key of `networks`, which describes the original
    networks. If this pool has no matching network, "restore" and "validation" fail, and the other
    modes create an internal network.

    The VM and its devices are created atomically. Backup restores, `PUT /import` and
    `PUT /import_metadata` call this method. They import the disks before the call, and the TPM's
    contents after it. The alert VM_IMPORTED lists omitted parts that users may need.

    A new identity is a new UUID, `mac_seed`, MAC addresses and `generation_id`, and no HA
    protection, groups or blocked operations. The VM of a "validation" gets one
    (docs/how-to/validate.md). For "restore", the original exists if a VM here has the same UUID or
    `mac_seed`. "preserve" is like `restore=true` in XenServer.

    After "restore" and "preserve", `restored_from` is the original's UUID, and
    `awaits_manual_start` is true until the VM's first start. Until then, VM.set_ha_always_run with
    true fails with OPERATION_NOT_ALLOWED.

    network.get_counterpart matches the networks. Without a match, the error is
    `INVALID_VALUE ["network", name]`, or the new network gets that name, followed by `(imported)`
    if it is ambiguous. A VIF whose `locking_mode` was `disabled` is disconnected if the caller may
    not set that mode. The other errors are those of VBD.create and VIF.create.

    VDI.create_for_job and network.create_for_job create the other objects of the job `job_id`,
    which is a UUID. pool.get_job_objects lists them, and VM.release_from_job ends the job's
    ownership.
    """
    # The table in core/rules/copying/derivation.py defines how each part of the VM is treated.
    if created_vm(context) in pool.vms:
        return []
    derivation = _DERIVATION_BY_MODE.get(mode) or _restore_derivation(pool, args, pool_uuid)
    created, notes, adjustments = _build_vm(pool, context, args, derivation)
    draft = Draft(pool, context)
    draft.add(_with_origin(pool, created, args, mode, job=_job_of_import(context, mode, job_id)))
    if part_policy("groups", derivation) is PartPolicy.HERE:
        groups = tuple(group for group in args.groups if group in pool.vm_groups)
        draft.add(VmGroupsSet(vm=created.vm, groups=groups))
    if (vmss := args.snapshot_schedule) in pool.snapshot_schedules:
        if part_policy("snapshot_schedule", derivation) is PartPolicy.HERE:
            adjustments += _restore_schedule(draft, draft.pool.vms[created.vm], vmss)
        elif derivation is not Derivation.BACKUP_CHECK:
            notes.append("Its snapshot schedule was not imported.")
    adjustments += _add_vbds(draft, context, VBDs)
    if derivation is Derivation.IMPORT_AS_COPY and mode is not ImportMode.VALIDATION:
        draft.add(*require_seed_checks(draft.pool, draft.pool.vms[created.vm]))
    for old_vif in VIFs:
        vif = with_changes(old_vif, VM=created.vm)
        vif, changes = adjust_record(draft.pool, context, "VIF", vif)
        adjustments += label_with_device(f"VIF {vif.device}", changes)
        mac = vif.MAC if part_policy(MAC, derivation) is PartPolicy.KEPT else ""
        if mac and mode is ImportMode.RESTORE and _must_give_up(draft.pool, created.vm, mac):
            mac = generated_mac(derive(context.command_id, MAC), int(vif.device))
            notes.append(f"VIF {vif.device} has a new MAC address, because {vif.MAC} is in use.")
        device_context = replace(context, command_id=f"{context.command_id}/VIF/{vif.device}")
        notes += _add_vif(draft, device_context, with_changes(vif, MAC=mac), networks, mode)
    draft.add(*_follow_new_macs(draft.pool, created.vm, VIFs))
    draft.add(*record_existing_vm(draft.pool, draft.pool.vms[created.vm], args.last_boot_CPU_flags))
    if args.power_state is PowerState.SUSPENDED:
        draft.add(memory_lost_alert(created))
    if mode not in {ImportMode.CHECK, ImportMode.VALIDATION}:
        name = created.config.name_label
        draft.add(*import_alert(created.uuid, name, notes, context.command_id))
        draft.add(*report_adjustments(created.uuid, name, adjustments, context.command_id))
    return draft.events


def _add_vbds(draft: Draft, context: Context, vbds: tuple[VbdConfig, ...]) -> list[Adjustment]:
    """Add the VBDs to the new VM in `draft`, and return the adjustments of their records."""
    adjustments: list[Adjustment] = []
    for number, old_vbd in enumerate(vbds):
        vbd = with_changes(old_vbd, VM=created_vm(context))
        vbd, changes = adjust_record(draft.pool, context, "VBD", vbd)
        adjustments += label_with_device(f"drive {vbd.userdevice}", changes)
        draft.add(*_attach_own_disk(draft.pool, context, vbd, number))
    return adjustments


def _must_give_up(pool: Pool, vm: VmRef, mac: str) -> bool:
    """Return whether another VM has `mac`, and the restored VM has no static address bound to it."""
    return is_mac_in_use(pool, mac) and not static_addresses(pool.vms[vm])


def _assert_not_recovered(pool: Pool, old: ImportedVm) -> None:
    """Refuse a second VM for one original, which concurrent runs of `restore --all` would create."""
    for vm in pool.vms.values():
        if old.uuid in {vm.uuid, vm.restored_from}:
            raise OperationNotAllowed(
                f"{old.name_label} has meanwhile been restored by another command, as {vm.uuid}"
            )


def _with_origin(
    pool: Pool, created: ev.VmCreated, old: ImportedVm, mode: ImportMode, *, job: OwningJob | None
) -> ev.VmCreated:
    """Return the event with the VM's job and, for a restored VM, with its origin (I50)."""
    if job == recovery_job(old.uuid):
        _assert_not_recovered(pool, old)
    is_restored = mode in {ImportMode.RESTORE, ImportMode.PRESERVE}
    origin = old.uuid if is_restored and is_uuid(old.uuid) else ""
    # The VM continues the original's backups, which would otherwise displace those with the disks.
    lost = old.lost_disks if origin == created.uuid else {}
    disks = (LostDisk(userdevice=device, name=name, image="") for device, name in lost.items())
    return with_changes(
        created,
        job=job,
        restored_from=origin,
        awaits_manual_start=is_restored,
        lost_disks=tuple(disks),
    )


def _job_of_import(context: Context, mode: ImportMode, job_id: str) -> OwningJob | None:
    """Return the job that owns an imported VM, or None if `job_id` is empty."""
    if not job_id:
        return None
    assert_pool_operator(context.actor, "VM.import_record/job_id")
    if mode not in _JOB_BY_MODE:
        raise InvalidValue("mode", mode)
    return owning_job(_JOB_BY_MODE[mode], job_id)


def _attach_own_disk(pool: Pool, context: Context, vbd: VbdConfig, number: int) -> list[ev.Event]:
    """Return the events that create a VBD as a part of a new VM, not as a later addition."""
    context = replace(context, command_id=f"{context.command_id}/VBD/{number}")
    # The VM's own `platform` says whether its boot flags count.
    return [with_changes(created, is_added=False) for created in create_vbd(pool, context, vbd)[:1]]


@call(command, role=Role.POOL_OPERATOR)
def release_from_job(pool: Pool, self: Vm) -> list[ev.Event]:
    """vmpool extension: detach a VM and its disks from their job, whose cleanup then spares them.

    A restore calls this when the VM is complete.
    """
    if self.job is None:
        return []
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, self)]
    released = [
        ev.FieldSet(object_class="VDI", ref=disk.ref, field="job", value=None)
        for disk in disks
        if disk.job == self.job
    ]
    return [*released, set_state(self.ref, "job", None)]


def _build_vm(
    pool: Pool, context: Context, old: ImportedVm, derivation: Derivation
) -> tuple[ev.VmCreated, list[str], list[Adjustment]]:
    """Return the event that creates the VM, remarks for the import alert, and the adjustments.

    `old` is the original's record. The VM has no devices yet. It loses its HA restart priority if
    the failover plan has no capacity for it.

    The VM keeps the original's UUID if `derivation` preserves it and the UUID is available.
    Otherwise it gets a new UUID.
    """
    config = VmConfig(**{name: getattr(old, name) for name in CONSTRUCTOR_MEMBERS})
    settings, adjustments = adjust_vm(pool, context, derivation, config)
    notes = describe_changes(derivation, config, settings)
    if not _fits_failover_plan(pool, settings, context):
        settings = with_changes(settings, ha_restart_priority="")
        notes.append(
            "It is not protected by high availability, because the failover plan has no "
            "capacity for it."
        )
    created = new_vm(context.command_id, settings)
    if part_policy("uuid", derivation) is PartPolicy.KEPT and _is_uuid_available(pool, old.uuid):
        created = with_changes(
            created, uuid=old.uuid, last_incarnation=incarnation_upper_bound(pool)
        )
    return created, notes, adjustments


def _restore_schedule(draft: Draft, vm: Vm, vmss: VmssRef) -> list[Adjustment]:
    """Add the VM to its snapshot schedule in `draft`, if the caller's role permits that.

    Returns:
        The adjustments that explain a refusal, or an empty list.
    """
    role = role_of_actor(draft.context.actor)
    _, dropped = drop_forbidden(role, with_changes(vm, snapshot_schedule=vmss))
    if not dropped:
        draft.add(*set_snapshot_schedule(draft.pool, vm, vmss))
    return dropped


def _restore_derivation(pool: Pool, old: ImportedVm, pool_uuid: str) -> Derivation:
    """Return IMPORT_AS_ORIGINAL if a restored VM replaces the original, else IMPORT_AS_COPY.

    It replaces the original only if that belonged to this pool and no longer exists.

    The original counts as existing if a VM has its UUID, or a VM other than a snapshot has its
    mac_seed.
    """
    seed = old.other_config.get("mac_seed")
    original_exists = ("VM", old.uuid) in pool.uuids or any(
        vm.config.other_config.get("mac_seed") == seed
        for vm in pool.vms.values()
        if seed and not vm.is_a_snapshot
    )
    return (
        Derivation.IMPORT_AS_COPY
        if original_exists or pool_uuid != pool.record.uuid
        else Derivation.IMPORT_AS_ORIGINAL
    )


def _is_uuid_available(pool: Pool, uuid: str) -> bool:
    """Return whether `uuid` is valid, and is used by neither a VM nor a stale domain."""
    has_stale_domain = any(stale.vm_uuid == uuid for stale in pool.stale_domains.values())
    return is_uuid(uuid) and not has_stale_domain and ("VM", uuid) not in pool.uuids


def _fits_failover_plan(pool: Pool, settings: VmConfig, context: Context) -> bool:
    """Return whether the failover plan would allow a VM with these settings to start.

    The result is always True for a VM without a restart priority.
    """
    if not settings.ha_restart_priority:
        return True
    started = with_changes(settings, ha_always_run=True)
    try:
        guard_failover_plan(pool, [new_vm(context.command_id, started)], context)
    except HaOperationWouldBreakFailoverPlan:
        return False
    return True


def _follow_new_macs(pool: Pool, vm: VmRef, originals: Iterable[VifConfig]) -> list[ev.Event]:
    macs = {x.config.device: x.config.MAC for x in vifs_of(pool, vm)}
    new_macs = {x.MAC: macs[x.device] for x in originals if x.MAC and x.device in macs}
    return follow_macs(vm, pool.vms[vm].config.platform, new_macs=new_macs)


def _add_vif(
    draft: Draft, context: Context, vif: VifConfig, networks: _Networks, mode: ImportMode
) -> Iterator[str]:
    """Add a VIF to `draft`, on the network of this pool that matches the original network.

    If there is no such network, an internal network is created, and a remark for the import alert
    is yielded. This is a generator, so `draft` changes only when it is iterated.

    Raises:
        InvalidValue: the mode is "restore" or "validation", and this pool has no matching network.
    """
    requested = networks.get(vif.network)
    network = vif.network if requested is None else counterpart(draft.pool, requested)
    if requested is not None and network not in draft.pool.networks:
        name = requested.get("name_label", "")
        if mode in {ImportMode.RESTORE, ImportMode.VALIDATION}:
            raise InvalidValue("network", name)
        network, remark = _internal_network(draft, context, name)
        yield remark
    placed = with_changes(vif, network=network_of(draft.pool, network).ref)
    vif, notes = derived_vif(draft.pool, placed, is_new=mode is not ImportMode.VALIDATION)
    yield from map(str, label_with_device(f"VIF {vif.device}", notes))
    draft.add(*create_vif(draft.pool, context, vif))


def _internal_network(draft: Draft, context: Context, name: str) -> tuple[NetworkRef, str]:
    """Return the substitute for an unmatched network, and a remark for the import alert.

    The substitute is added to `draft` as an internal network named `name`. If that name is empty or
    ambiguous, it gets a suffix, by which later imports find the same substitute.
    """
    taken = {network.config.name_label for network in draft.pool.networks.values()}
    label = name if name and name not in taken else f"{name or 'Unnamed network'} (imported)"
    reason = f"The pool had no network named {name}, so it was created"
    if label != name:
        reason = f'No single network of the pool matches "{name}", so {label} is used'
        if (found := counterpart(draft.pool, {"name_label": label})) in draft.pool.networks:
            return found, f"{reason}."
        reason += ". It was created"
    draft.add(*create_network(draft.pool, context, NetworkConfig(name_label=label)))
    return created_network(context), (
        f"{reason} as an internal network that connects only VMs. To use another network, replace "
        "the NIC."
    )


@call(command, role=Role.VM_ADMIN, result=created_vif)
def import_VIF(
    pool: Pool,
    context: Context,
    vm: Vm,
    device: str,
    *,
    network: dict[str, str],
    disconnected: bool = False,
    mac: str = "",
) -> list[ev.Event]:
    """vmpool extension: create and return a VIF in the counterpart of a foreign network.

    `network` describes that network as for network.get_counterpart. If no network corresponds, an
    internal network is created, which an alert about the VM reports. A scoped role cannot create
    networks, so its call then fails. An empty `mac` is generated. The VIF is added in the same way
    as by VM.import_record. OVF imports call this method.
    """
    if created_vif(context) in pool.vifs:
        return []
    draft = Draft(pool, context)
    vif = VifConfig(
        VM=vm.ref, device=device, network=NULL_NETWORK, MAC=mac, disconnected=disconnected
    )
    notes = [*_add_vif(draft, context, vif, {NULL_NETWORK: network}, ImportMode.IMPORT)]
    return [*draft.events, *import_alert(vm.uuid, vm.config.name_label, notes, context.command_id)]
