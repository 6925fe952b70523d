"""VM.clone, VM.copy and VM.provision, which create VMs and disks from existing ones.

A new VM is recorded atomically with all its disks, and only after all of them are complete.
"""

from typing import Final
from xml.etree.ElementTree import ParseError

import defusedxml.ElementTree

from pool_master.core.devices.boot_disks import enable_for_new_disks
from pool_master.core.devices.vbd import choose_userdevice
from pool_master.core.devices.vtpm import create_clone_vtpm, create_template_vtpm
from pool_master.core.ha.desired_state import decide_always_run
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.protected_settings import (
    drop_privileges,
    role_of_actor,
    role_of_task,
)
from pool_master.core.rules.access.scopes import create_in_scope
from pool_master.core.rules.allowed.vm_operations import (
    assert_vm_operation_allowed,
    live_clone_error,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.copying.adjustments import label_with_device, report_adjustments
from pool_master.core.rules.copying.derivation import Derivation, derive_config
from pool_master.core.rules.copying.inheritance import (
    cloned_settings,
    current_vm,
    inherited_vbd,
    inherited_vifs,
)
from pool_master.core.rules.copying.labels import with_description
from pool_master.core.rules.copying.seed_disks import unread_seeds
from pool_master.core.rules.hardware.hardware_version import clone_platform
from pool_master.core.rules.lookup import sr_of
from pool_master.core.rules.managed_state import inherited_job
from pool_master.core.rules.networks.adopted_nics import follow_macs
from pool_master.core.rules.networks.security_groups import derived_vif
from pool_master.core.rules.networks.vifs import copies_of_vifs
from pool_master.core.rules.storage.disks import disks_of, hosts_with_access, vbds_of_vm, vdi_in
from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks
from pool_master.core.schema.datamodel import operation
from pool_master.core.state import arguments as args
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    NewDisk,
    Sr,
    StorageOperationRecord,
    StorageTask,
    VbdConfig,
    VdiConfig,
)
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import DeviceNames, accept_live
from pool_master.core.storage.move_plan import accept_copies
from pool_master.core.storage.operations import (
    accept_storage,
    host_for_srs,
    pick_host,
    validated_host,
)
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.vdi import (
    cloned_disk,
    copied_disk,
    guard_unused_vdi,
    new_disk,
    validate_disk_size,
)
from pool_master.core.vm.creation import created_vm, new_vm
from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import (
    PowerState,
    Role,
    VbdMode,
    VbdType,
    VdiOperation,
    VdiType,
    VmOperation,
)
from shared.xenapi.errors import (
    DefaultSrNotFound,
    InvalidValue,
    NoHostsAvailable,
    OperationNotAllowed,
    UuidInvalid,
)
from shared.xenapi.refs import (
    NULL_SR,
    SrRef,
    VbdRef,
    VdiRef,
    VmRef,
    derive,
    derive_ref,
    is_null,
)
from shared.xenapi.vm_keys import SEED_CHECK, SEED_CHECK_PENDING, renamed_disk

# Keys of a template's other_config.
DISKS_KEY: Final = "disks"
POST_INSTALL_KEY: Final = "postinstall"
# The capability of hosts whose agent runs post-install scripts.
POST_INSTALL_CAPABILITY: Final = "post-install"


@call(
    operation,
    operation=VmOperation.CLONE,
    role=Role.VM_ADMIN,
    result=created_vm,
    errors=("SR_FULL",),
)
def clone(
    pool: Pool, context: Context, vm: Vm, new_name: str, *, name_description: str = ""
) -> list[ev.Event]:
    """Clone the specified VM, making a new VM.

    The new disks share their content with the original's disks, so cloning is fast. A disk
    whose name starts with the original's name gets the new name instead, also in VM.copy.

    CDs are shared, and empty drives stay empty. The new VM appears only when all disks are
    complete, and is a template if the original is one. It does not inherit `blocked_operations`,
    `ha_always_run`, `order`, the start and shutdown delays, `suspend_SR`, `mac_seed`, groups,
    schedules, PCI addresses or the VTPM. Every VIF gets a new MAC address, even if a user has
    chosen the original one.

    One live host must have all the SRs (NO_HOSTS_AVAILABLE). `name_description` is a vmpool
    extension: the new VM's description, unless it is empty.
    """
    return with_description(decide_clone(pool, context, vm, new_name=new_name), name_description)


@call(
    operation,
    operation=VmOperation.CLONE,
    role=Role.VM_ADMIN,
    result=created_vm,
    errors=("SR_FULL",),
)
def clone_live(
    pool: Pool, context: Context, vm: Vm, new_name: str, *, name_description: str = ""
) -> list[ev.Event]:
    """vmpool extension: clone a VM in any power state, making a new, halted VM.

    The disks of a guest are captured at the same instant, as in VM.snapshot, and its memory is not
    copied. If the VM has a VTPM, the clone gets an empty one. `current_operations` shows `snapshot`
    meanwhile. `clone` in `blocked_operations` blocks this method too. `name_description` is as in
    VM.clone.
    """
    if error := live_clone_error(vm):
        raise error
    if created_vm(context) in pool.vms:
        return []
    plain = _clone_arguments(context, vm, VmOperation.CLONE, new_name=new_name)
    arguments = with_changes(plain, adds_vtpm=bool(vm.VTPMs), description=name_description)
    disks = disks_of(pool, vm)
    if vm.power_state is PowerState.HALTED or vm.is_a_snapshot or not disks:
        return _accept_clone(pool, context, vm, _cloned_disks(pool, context, vm), arguments)

    def build_arguments(devices: DeviceNames) -> args.Clone:
        return with_changes(arguments, incarnation=vm.incarnation, device_names=devices)

    accepted = accept_live(
        pool, vm, disks, context, kind=VdiOperation.CLONE, arguments=build_arguments
    )
    named = tuple(_named_after_clone(pool, vm, disk, new_name) for disk in accepted.new_disks)
    return [with_changes(accepted, new_disks=named)]


def decide_clone(
    pool: Pool, context: Context, vm: Vm, *, new_name: str, job: OwningJob | None = None
) -> list[ev.Event]:
    """Return the events that begin a clone of the VM. The new VM belongs to `job`, if given."""
    assert_vm_operation_allowed(vm, VmOperation.CLONE)
    arguments = _clone_arguments(context, vm, VmOperation.CLONE, new_name=new_name, job=job)
    return _accept_clone(pool, context, vm, _cloned_disks(pool, context, vm), arguments)


def _clone_arguments(
    context: Context, vm: Vm, kind: VmOperation, *, new_name: str, job: OwningJob | None = None
) -> args.Clone:
    job = job or inherited_job(vm.job, context.actor)
    return args.Clone(vm_operation=kind, new_vm=created_vm(context), new_name=new_name, job=job)


def _cloned_disks(pool: Pool, context: Context, vm: Vm) -> tuple[NewDisk, ...]:
    return tuple(
        cloned_disk(
            pool, context, guard_unused_vdi(pool, vdi_in(pool, vbd), VdiOperation.CLONE), number
        )
        for number, vbd in enumerate(disks_of(pool, vm))
    )


@call(
    operation,
    operation=VmOperation.COPY,
    role=Role.VM_ADMIN,
    result=created_vm,
    errors=("SR_FULL",),
)
def copy(
    pool: Pool,
    context: Context,
    vm: Vm,
    new_name: str,
    sr: SrRef = NULL_SR,
    *,
    name_description: str = "",
) -> list[ev.Event]:
    """Copy the specified VM, making a new VM with full copies of its disks.

    The copies are created in the given SR or, if it is null, each in the SR of its original. The SR
    may be on another host. Each SR needs a live host (NO_HOSTS_AVAILABLE). The new VM is otherwise
    as in VM.clone, and so is `name_description`.
    """
    assert_vm_operation_allowed(vm, VmOperation.COPY)
    target = NULL_SR if is_null(sr) else sr_of(pool, sr).ref
    assert_holds_vm_disks(pool, target)
    new_disks = []
    for number, vbd in enumerate(disks_of(pool, vm)):
        vdi = guard_unused_vdi(pool, vdi_in(pool, vbd), VdiOperation.COPY)
        disk_sr = vdi.config.SR if target == NULL_SR else target
        new_disks.append(copied_disk(context, vdi, disk_sr, number))
    arguments = _clone_arguments(context, vm, VmOperation.COPY, new_name=new_name)
    arguments = with_changes(arguments, description=name_description)
    return _accept_clone(pool, context, vm, tuple(new_disks), arguments)


def _accept_clone(
    pool: Pool, context: Context, vm: Vm, new_disks: tuple[NewDisk, ...], arguments: args.Clone
) -> list[ev.Event]:
    """Return the event that accepts a clone or copy. A VM without disks is created immediately.

    The result is empty if the new VM already exists.

    Raises:
        NoHostsAvailable: no live host has one of the SRs, or, for a clone, all of them.
    """
    new, new_name = arguments.new_vm, arguments.new_name
    if new in pool.vms:
        return []
    if not new_disks:
        done = ev.TaskSucceeded(task=context.task, result=f"<value>{new}</value>")
        role = role_of_actor(context.actor)
        created, *devices = _clone_events(pool, vm, context.command_id, new_name, {}, role=role)
        if arguments.adds_vtpm:
            devices.append(create_clone_vtpm(pool, context.command_id, new, []))
        events = [with_changes(created, job=arguments.job), *devices, done]
        return with_description(events, arguments.description)
    srs = [new_disk.config.SR for new_disk in new_disks] + [
        pool.vdis[new_disk.source].config.SR for new_disk in new_disks
    ]
    host = host_for_srs(pool, srs, context, first=validated_host(pool, vm.job))
    named = tuple(_named_after_clone(pool, vm, disk, new_name) for disk in new_disks)
    is_copy = arguments.vm_operation is VmOperation.COPY
    if host is None and is_copy and all(hosts_with_access(pool, [x]) for x in srs):
        return [accept_copies(pool, context, named, vm=vm, clone=arguments)]
    if host is None:
        raise NoHostsAvailable
    return [
        accept_storage(
            context,
            StorageTask.COPY if is_copy else StorageTask.CLONE,
            host=host,
            sr=new_disks[0].config.SR,
            vm=vm.ref,
            new_disks=named,
            arguments=arguments,
        )
    ]


def _named_after_clone(pool: Pool, source: Vm, disk: NewDisk, new_name: str) -> NewDisk:
    """Return the planned disk with the clone's name, if the disk is named after the source VM."""
    name = renamed_disk(
        disk.config.name_label, current_vm(pool, source).config.name_label, new_name
    )
    return with_changes(disk, config=with_changes(disk.config, name_label=name))


def complete_clone(
    pool: Pool,
    operation: StorageOperationRecord | Move,
    vm: Vm,
    arguments: args.Clone,
    disks: dict[VdiRef, VdiRef],
) -> list[ev.Event]:
    """Return the events that create a cloned or copied VM, given the complete copy of each disk."""
    role, new_name = role_of_task(pool, operation.task), arguments.new_name
    created, *devices = _clone_events(pool, vm, operation.identity, new_name, disks, role=role)
    (created,) = with_description([with_changes(created, job=arguments.job)], arguments.description)
    assert isinstance(created, ev.VmCreated)
    if arguments.adds_vtpm:
        srs = [new_disk.config.SR for new_disk in operation.new_disks]
        devices.append(create_clone_vtpm(pool, operation.identity, created.vm, srs))
    return [*create_in_scope(pool, created, arguments.scope), *devices]


def _clone_events(
    pool: Pool, vm: Vm, identity: str, new_name: str, disks: dict[VdiRef, VdiRef], *, role: Role
) -> list[ev.Event]:
    """Return the events that create a clone or copy of `vm`, with its VIFs and VBDs.

    Args:
        identity: the command ID from which the new references are derived.
        disks: the new VDI for each VDI of `vm`.
        role: the caller's role. Settings that it may not set are dropped, and an alert lists them.
    """
    config, adjustments = cloned_settings(
        pool, vm, _clone_config(pool, vm, identity, new_name), role
    )
    created, configs = new_vm(identity, config), []
    for vif in inherited_vifs(pool, vm, role):
        permitted, dropped = drop_privileges(role, vif.config)
        permitted, notes = derived_vif(pool, permitted)
        configs.append(permitted)
        adjustments += label_with_device(f"VIF {permitted.device}", [*dropped, *notes])
    vbds, unread = [], {x.config.userdevice for x in unread_seeds(pool, vm)}
    for vbd in copy_vbds(pool, vm.ref, created.vm, disks, identity):
        allowed, dropped = drop_privileges(role, inherited_vbd(pool, vm, vbd.config, role))
        if allowed.userdevice in unread:
            marks = {**allowed.other_config, SEED_CHECK: SEED_CHECK_PENDING}
            allowed = with_changes(allowed, other_config=marks)
        vbds.append(with_changes(vbd, config=allowed))
        adjustments += label_with_device(f"drive {allowed.userdevice}", dropped)
    vifs = copies_of_vifs(configs, created.vm, config.other_config["mac_seed"], identity)
    new_macs = {old.MAC: new.config.MAC for old, new in zip(configs, vifs, strict=True)}
    return [
        created,
        *vifs,
        *follow_macs(created.vm, config.platform, new_macs=new_macs),
        *vbds,
        *report_adjustments(created.uuid, config.name_label, adjustments, identity),
    ]


def copy_vbds(
    pool: Pool, source: VmRef, target: VmRef, disks: dict[VdiRef, VdiRef], identity: str
) -> list[sev.VbdCreated]:
    """Return the events that create the VBDs of `target`, a clone, copy or snapshot.

    Args:
        disks: the new VDI for each VDI of `source`. Disks without an entry are omitted. CD drives
            keep their media.
        identity: the command ID from which the new references are derived.
    """
    copies = []
    for number, vbd in enumerate(vbds_of_vm(pool, source)):
        is_disk = vbd.config.type is VbdType.DISK
        if is_disk and vbd.config.VDI not in disks:
            continue
        vdi = disks[vbd.config.VDI] if is_disk else vbd.config.VDI
        copies.append(new_vbd(identity, number, with_changes(vbd.config, VM=target, VDI=vdi)))
    return copies


def new_vbd(identity: str, number: int, config: VbdConfig) -> sev.VbdCreated:
    """Return the event that creates a VBD, with IDs derived from `identity` and `number`."""
    purpose = f"VBD/{number}"
    vbd = VbdRef(derive_ref(identity, purpose))
    return sev.VbdCreated(vbd=vbd, uuid=derive(identity, purpose), config=config)


def _clone_config(pool: Pool, vm: Vm, identity: str, new_name: str) -> VmConfig:
    config = derive_config(Derivation.CLONE, vm.config, pool=pool, identity=identity, name=new_name)
    if not vm.config.is_a_template:
        return config
    other_config = {**config.other_config, "base_template_name": vm.config.name_label}
    platform = clone_platform(pool, vm, config.platform)
    return with_changes(config, other_config=other_config, platform=platform)


@call(operation, operation=VmOperation.PROVISION, role=Role.VM_ADMIN, errors=("XAPI_HOOK_FAILED",))
def provision(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Create the disks that other_config["disks"] describes, and turn the template into a VM.

    A disk without an SR is created in the pool's default_SR. If platform["vtpm"] is "true", the VM
    also gets a VTPM.

    Before the template becomes a VM, a host runs the script that other_config["postinstall"] names
    on the new disks. The script must be in the postinstall_directory of the host's agent. If it
    fails, the template remains a template, and the new disks are deleted.

    `other_config:disks` is an XML document with the root `provision` and a `disk` child for each
    disk. Its attributes are `device`, `size` (bytes), `sr` (a UUID), `bootable` and `type`. An
    unknown SR is `UUID_INVALID ["sr", value]`, and a missing default SR is DEFAULT_SR_NOT_FOUND.

    The call removes the keys `disks` and `postinstall`. A failure leaves the template unchanged,
    except for the VTPM.
    """
    assert_vm_operation_allowed(vm, VmOperation.PROVISION)
    disks, script = parse_template_disks(vm), vm.config.other_config.get(POST_INSTALL_KEY, "")
    srs = [sr_for_template_disk(pool, disk.get("sr", "")).ref for disk in disks]
    vtpm = create_template_vtpm(pool, context, vm, srs)
    if not script and not disks:
        return [*vtpm, _clear_template_flag(vm), ev.TaskSucceeded(task=context.task)]
    return [*vtpm, accept_provision(pool, context, vm, disks, script)]


def accept_provision(
    pool: Pool, context: Context, vm: Vm, disks: list[dict[str, str]], script: str = ""
) -> ev.Event:
    """Return the event that accepts the creation of new disks for a VM.

    Args:
        disks: the attributes of each disk, as in a template's `disks` XML (size, sr, device, type,
            name, bootable).
        script: the name of the post-install script, or "" for none.

    Raises:
        XenApiError: a disk is invalid, or no host can reach the SRs and run the script.
    """
    new_disks: list[NewDisk] = []
    devices: list[str] = []
    bootable: list[bool] = []
    for number, disk in enumerate(disks):
        sr = sr_for_template_disk(pool, disk.get("sr", ""))
        guard_new_disk(pool, sr)
        config = VdiConfig(
            SR=sr.ref,
            virtual_size=validate_disk_size(sr, _integer_attribute(disk, "size")),
            type=_disk_type(disk),
            name_label=disk.get("name") or f"{vm.config.name_label} {disk.get('device', '')}",
        )
        new_disks.append(new_disk(context, config, number))
        devices.append(choose_userdevice(pool, vm.ref, disk.get("device", ""), reserved=devices))
        bootable.append(disk.get("bootable", "").lower() == "true")
    srs = list(dict.fromkeys(planned.config.SR for planned in new_disks))
    hosts = hosts_with_access(pool, srs)
    if not hosts:
        raise NoHostsAvailable
    if script:
        hosts = [host for host in hosts if POST_INSTALL_CAPABILITY in pool.hosts[host].capabilities]
    if not hosts:
        raise OperationNotAllowed(
            f"no host can run {script}; set postinstall_directory for an agent that has access to "
            "the disks"
        )
    return accept_storage(
        context,
        StorageTask.CREATE,
        host=pick_host(pool, hosts, srs, context),
        sr=new_disks[0].config.SR if new_disks else NULL_SR,
        vm=vm.ref,
        new_disks=tuple(new_disks),
        arguments=args.Provision(
            vm_operation=VmOperation.PROVISION,
            devices=tuple(devices),
            bootable=tuple(bootable),
            postinstall=script,
        ),
    )


def sr_for_template_disk(pool: Pool, uuid: str) -> Sr:
    """Return the SR with that uuid, or the pool's default SR if `uuid` is empty.

    Raises:
        DefaultSrNotFound, UuidInvalid: there is no such SR.
    """
    if not uuid:
        if pool.record.default_SR not in pool.srs:
            raise DefaultSrNotFound(pool.record.default_SR)
        return pool.srs[pool.record.default_SR]
    ref = pool.uuids.get(("SR", uuid))
    if ref is None:
        raise UuidInvalid("sr", uuid)
    return sr_of(pool, SrRef(ref))


def parse_template_disks(vm: Vm) -> list[dict[str, str]]:
    """Return the attributes of each disk element in the XML of other_config:disks.

    The list is empty if the key is missing or empty.

    Raises:
        InvalidValue: the XML is malformed.
    """
    text = vm.config.other_config.get(DISKS_KEY, "")
    if not text:
        return []
    try:
        root = defusedxml.ElementTree.fromstring(text)
    except ParseError, ValueError:
        raise InvalidValue("other_config:disks", text[:200]) from None
    return [dict(disk.attrib) for disk in root.iter("disk")]


def _integer_attribute(disk: dict[str, str], key: str) -> int:
    text = disk.get(key, "")
    if not (text.isascii() and text.isdigit() and len(text) < 19):
        raise InvalidValue(f"other_config:disks:{key}", text)
    return int(text)


def _disk_type(disk: dict[str, str]) -> VdiType:
    try:
        return VdiType(disk.get("type", VdiType.SYSTEM))
    except ValueError:
        raise InvalidValue("other_config:disks:type", disk["type"]) from None


def _clear_template_flag(vm: Vm) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm.ref, field="is_a_template", value=False)


def complete_provision(
    vm: Vm, operation: StorageOperationRecord, arguments: args.Provision
) -> list[ev.Event]:
    """Return the events that attach the completed disks, and turn the template into a VM.

    The keys `disks` and `postinstall` are removed from its other_config. `ha_always_run` is cleared,
    because the failover plan has not counted the template.
    """
    events = [
        new_vbd(
            operation.identity,
            number,
            VbdConfig(
                VM=vm.ref,
                VDI=disk.vdi,
                userdevice=arguments.devices[number],
                bootable=arguments.bootable[number],
                mode=VbdMode.RW,
                type=VbdType.DISK,
                empty=False,
            ),
        )
        for number, disk in enumerate(operation.new_disks)
    ]
    consumed = [
        ev.MapKeyRemoved(object_class="VM", ref=vm.ref, field="other_config", key=key)
        for key in (DISKS_KEY, POST_INSTALL_KEY)
        if key in vm.config.other_config
    ]
    unprotected = decide_always_run(vm, should_run=False)
    flags = enable_for_new_disks(vm, (created.config for created in events))
    return [*events, *flags, *unprotected, _clear_template_flag(vm), *consumed]
