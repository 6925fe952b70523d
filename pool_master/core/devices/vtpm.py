"""API methods of the VTPM class, and the selection of the host that handles a VTPM's state.

A host deletes the state of a destroyed VTPM, and reads and writes the state for backups. The state
unlocks the guest's encrypted disks, so it is never written to the event log.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.vtpms import (
    assert_vtpm_state_arrived,
    choose_vtpm_sr,
    has_local_vtpm,
    has_obsolete_vtpm_state,
    has_shared_vtpm_state,
    has_vtpm_state,
    hosts_with_vtpms,
    target_sr_uuid,
    vtpm_incarnation_min,
    vtpm_sr_of,
)
from pool_master.core.rules.host_conditions import reachable_hosts
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.rules.replica_queries import release_events
from pool_master.core.rules.storage.deletion_protection import vm_protection_error
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.schema.datamodel import STRING, Audit, command, secret_call
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.move import Move, VtpmStep
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ActiveReplication
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.vm import Vm
from pool_master.core.state.vtpm import Vtpm
from pool_master.core.storage.disk_configs import vtpm_sr_config, vtpm_storage
from shared.protocol.storage import CopyVtpm
from shared.xenapi.enums import PowerState, Role, VmOperation, VtpmOperation
from shared.xenapi.errors import (
    CannotContactHost,
    FeatureRestricted,
    OperationNotAllowed,
    OtherOperationInProgress,
    VmBadPowerState,
)
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, VmRef, VtpmRef, derive, derive_ref


def created_vtpm(context: Context) -> VtpmRef:
    """Return the reference of the VTPM that this command creates."""
    return VtpmRef(derive_ref(context.command_id, "VTPM"))


@call(
    command, operation=VmOperation.CREATE_VTPM, role=Role.VM_ADMIN, result=created_vtpm, waits=True
)
def create(pool: Pool, context: Context, vM: Vm, *, is_unique: bool = False) -> list[ev.Event]:
    """Create a new VTPM instance, and return its handle.

    The VM must be Halted, and can have only one VTPM. The new VTPM is empty. The guest gets it at
    its next start, and from then on runs only on hosts that support VTPMs. If no host can run a
    VTPM, the error is `FEATURE_RESTRICTED ["restrict_vtpm"]`. The state follows the VM to any host
    on which it starts or to which it migrates (docs/design/guests.md#tpm-state).
    """
    if created_vtpm(context) in pool.vtpms:
        return []
    assert_vm_operation_allowed(vM, VmOperation.CREATE_VTPM)
    assert_can_create_vtpm(pool, vM.uuid)
    return [_creation_event(pool, context, vM, is_unique=is_unique), *_renew_replica(vM, context)]


def _renew_replica(vm: Vm, context: Context) -> list[ev.Event]:
    """Return the event that starts a periodic replica, which unchanged disks would not cause."""
    if not (isinstance(vm.replication, ActiveReplication) and vm.replication.every_s):
        return []
    replication = vm.replication.vtpm_changed(context.now)
    return [ev.VmReplicationAdvanced(vm=vm.ref, replication=replication)]


def create_template_vtpm(
    pool: Pool, context: Context, vm: Vm, new_srs: Sequence[SrRef]
) -> list[ev.Event]:
    """Return the event that creates a VTPM if `platform:vtpm` is "true" and the VM has none.

    XenServer's templates for Windows 11 set this key. `new_srs` are the SRs of the disks that the
    VM is about to get.

    Raises:
        FeatureRestricted, OperationNotAllowed: see `assert_can_create_vtpm`.
    """
    if vm.config.platform.get("vtpm") != "true" or vm.VTPMs:
        return []
    assert_can_create_vtpm(pool, vm.uuid)
    return [_creation_event(pool, context, vm, is_unique=False, new_srs=new_srs)]


def create_clone_vtpm(
    pool: Pool, identity: str, clone: VmRef, srs: Sequence[SrRef]
) -> vev.VtpmCreated:
    """Return the event that gives a clone or a replica, whose disks are in `srs`, an empty VTPM."""
    return vev.VtpmCreated(
        vtpm=VtpmRef(derive_ref(identity, "VTPM")),
        uuid=derive(identity, "VTPM"),
        vm=clone,
        sr_uuid=choose_vtpm_sr(pool, srs),
    )


def _creation_event(
    pool: Pool, context: Context, vm: Vm, *, is_unique: bool, new_srs: Sequence[SrRef] = ()
) -> ev.Event:
    uuid = derive(context.command_id, "VTPM")
    return vev.VtpmCreated(
        vtpm=created_vtpm(context),
        uuid=uuid,
        vm=vm.ref,
        is_unique=is_unique,
        sr_uuid=choose_vtpm_sr(pool, [*srs_of_vm(pool, vm.ref, with_media=False), *new_srs]),
    )


def assert_can_create_vtpm(pool: Pool, vm_uuid: str) -> None:
    """Raise an error unless a VTPM can be created for the VM with this UUID.

    Raises:
        FeatureRestricted: no host supports VTPMs.
        OperationNotAllowed: the state of the VM's previous VTPM, which is stored at the same
            location, has not been deleted yet.
    """
    if not hosts_with_vtpms(pool):
        raise FeatureRestricted("restrict_vtpm")
    if has_obsolete_vtpm_state(pool, vm_uuid):
        raise OperationNotAllowed(
            "the state of the VM's previous VTPM has not been deleted yet; try again later"
        )


@call(command, role=Role.VM_ADMIN, waits=True)
def destroy(pool: Pool, self: Vtpm) -> list[ev.Event]:
    """Destroy the specified VTPM instance and its state. The VM must be Halted.

    A VM with deletion protection keeps its VTPM. A replica becomes an ordinary snapshot.
    """
    vm = pool.vms[self.VM]
    # The replica of another pool's VM must follow its source.
    if (vm.is_a_snapshot or not source_of(vm)) and (error := vm_protection_error(vm)):
        raise error
    _assert_halted_and_idle(vm)
    # A failover must not use a replica that has lost its TPM.
    return [*destroy_vtpms(pool, vm), *(release_events(vm) if vm.replicates else ())]


def _assert_halted_and_idle(vm: Vm) -> None:
    if vm.power_state is not PowerState.HALTED:
        raise VmBadPowerState(vm.ref, expected=(PowerState.HALTED,), actual=vm.power_state)
    if vm.current_operations:
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)


def destroy_vtpms(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the events that destroy the VM's VTPM, if it has one.

    The event names one host, which deletes the stored state. A copy that a move has made of a
    snapshot's state is deleted too.

    A reachable host is preferred. If local state has outlived the VM's disks, its host is unknown,
    and all reachable hosts delete it. There are no events if the pool has no hosts.
    """
    hosts = _hosts_with_state(pool, vm) or list(pool.hosts)
    candidates = reachable_hosts(pool, hosts) or hosts
    copies = (
        event
        for move in (pool.in_flight(Move).values() if vm.VTPMs else ())
        for step in move.steps[: move.step + 1]
        if isinstance(step, VtpmStep) and step.vm == vm.ref
        for event in abandon_vtpm_copy(pool, vm, step.sr_uuid, writer=move.destination)
    )
    destroyed = (vev.VtpmDestroyed(vtpm=ref, host=candidates[0]) for ref in vm.VTPMs if candidates)
    others = candidates[1:] if has_local_vtpm(pool, vm) and has_vtpm_state(pool, vm) else ()
    unlocated = (vev.VtpmCopyAbandoned(vm=vm.ref, host=host) for host in others)
    return [*copies, *unlocated, *abandon_stranded_vtpm(pool, vm), *destroyed]


def abandon_stranded_vtpm(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the event that deletes the copy that a failed live migration has left, if any."""
    vtpm = next((pool.vtpms[ref] for ref in vm.VTPMs if ref in pool.vtpms), None)
    if vtpm is None or vtpm.stranded_on == NULL_HOST:
        return []
    return abandon_vtpm_copy(pool, vm, vtpm.stranded_sr, writer=vtpm.stranded_on)


@call(command, of="VM", role=Role.VM_ADMIN)
def accept_older_tpm(vm: Vm) -> list[ev.Event]:
    """vmpool extension: let a VM continue with stored TPM state from before its last boot.

    Hosts refuse such state, which an older copy of a disk or share can bring back. Keys that the
    guest has created since are lost.
    """
    return [vev.VtpmRollbackAccepted(vtpms=vm.VTPMs)] if vm.VTPMs else []


def _hosts_with_state(pool: Pool, vm: Vm) -> list[HostRef]:
    return hosts_with_vtpms(pool, srs_of_vm(pool, vm.ref, with_media=False), vtpm_sr_of(pool, vm))


def vtpm_copy_action(pool: Pool, operation: StorageOperationRecord) -> CopyVtpm | None:
    """Return the action that copies the VTPM state for a snapshot, a revert or a disk move.

    The result is None if there is no VTPM, or if a snapshot's host has no access to its state.
    """
    arguments, vm = operation.arguments, pool.vms.get(operation.vm)
    if vm is None or not vm.VTPMs:
        return None
    storage = vtpm_storage(pool, vm, operation.host)
    if isinstance(arguments, args.Relocation) and arguments.vtpm_target:
        return CopyVtpm(
            source=vm.uuid,
            target=vm.uuid,
            source_storage=storage,
            target_storage=vtpm_storage(pool, vm, operation.host, arguments.vtpm_target),
            has_state=has_vtpm_state(pool, vm),
            incarnation_min=vtpm_incarnation_min(pool, vm),
        )
    if isinstance(arguments, args.Snapshot) and arguments.working_snapshot and vm.lost_disks:
        return None  # The state may have vanished too, which must not prevent the backup.
    if isinstance(arguments, args.Snapshot) and operation.host in _hosts_with_state(pool, vm):
        return CopyVtpm(
            source=vm.uuid,
            target=derive(operation.identity, "VM"),
            source_storage=storage,
            target_storage=vtpm_sr_config(
                pool, vtpm_sr_of(pool, vm), operation.host, derive(operation.identity, "VTPM")
            ),
            has_state=has_vtpm_state(pool, vm),
            incarnation_min=vtpm_incarnation_min(pool, vm),
        )
    if isinstance(arguments, args.Revert) and (snapshot := pool.vms[arguments.snapshot]).VTPMs:
        # A checkpoint's memory image includes the state, but the guest may never be resumed.
        is_halted = snapshot.power_state is PowerState.HALTED
        return CopyVtpm(
            source=snapshot.uuid,
            target=vm.uuid,
            source_storage=vtpm_storage(pool, snapshot, operation.host),
            target_storage=vtpm_storage(
                pool, vm, operation.host, reverted_vtpm_target(pool, vm, snapshot)
            ),
            has_state=is_halted and has_vtpm_state(pool, snapshot),
            incarnation=vm.last_incarnation,
        )
    return None


def reverted_vtpm_target(pool: Pool, vm: Vm, snapshot: Vm) -> str:
    """Return the UUID of the shared SR to which a revert takes local TPM state, or "" if it stays."""
    return vtpm_sr_of(pool, snapshot) if has_local_vtpm(pool, vm) else ""


def create_snapshot_vtpm(
    pool: Pool, operation: StorageOperationRecord, snapshot: VmRef
) -> list[ev.Event]:
    """Return the event that creates a snapshot's VTPM, if the host has copied the state."""
    if (copy := vtpm_copy_action(pool, operation)) is None:
        return []
    vtpm = VtpmRef(derive_ref(operation.identity, "VTPM"))
    sr_uuid = copy.target_storage.sr_uuid if copy.target_storage else ""
    return [
        vev.VtpmCreated(
            vtpm=vtpm,
            uuid=derive(operation.identity, "VTPM"),
            vm=snapshot,
            sr_uuid=sr_uuid,
            has_state=has_vtpm_state(pool, pool.vms[operation.vm]),
        )
    ]


def switch_vtpm(
    pool: Pool, vm: Vm, target: str, *, writer: HostRef, dead_host: HostRef = NULL_HOST
) -> list[ev.Event]:
    """Return the events that switch the VM's VTPM to the location `target`, and delete the old copy.

    There are none if `target` is "". See `abandon_vtpm_copy` for the other arguments.
    """
    if not target or not vm.VTPMs:
        return []
    return [
        vev.VtpmMoved(vtpm=vm.VTPMs[0], sr_uuid=target_sr_uuid(target)),
        *abandon_vtpm_copy(pool, vm, vtpm_sr_of(pool, vm), writer=writer, dead_host=dead_host),
    ]


def abandon_local_vtpm_copy(pool: Pool, vm: Vm, destination: HostRef) -> list[ev.Event]:
    """Return the event that deletes local TPM state on the host that a migrated guest has left."""
    if not vm.VTPMs or has_shared_vtpm_state(pool, vm) or vm.resident_on == destination:
        return []
    return abandon_vtpm_copy(pool, vm, "", writer=vm.resident_on)


def abandon_vtpm_copy(
    pool: Pool, vm: Vm, sr_uuid: str, *, writer: HostRef, dead_host: HostRef = NULL_HOST
) -> list[ev.Event]:
    """Return the event that makes a host delete an unused copy of the VM's TPM state.

    Args:
        sr_uuid: the SR that holds the copy. "" and HOST_DIRECTORY are the directory of `writer`.
        writer: the host that has copied the state. It is preferred, because it may still do so.
        dead_host: a host that has just been declared dead.
    """
    sr_uuid = target_sr_uuid(sr_uuid)
    hosts = [writer, *(hosts_with_vtpms(pool, (), sr_uuid) if sr_uuid else ())]
    hosts = [x for x in hosts if x != dead_host and pool.is_reachable(x)] or [writer]
    if hosts[0] not in pool.hosts:
        return []
    return [vev.VtpmCopyAbandoned(vm=vm.ref, host=hosts[0], sr_uuid=sr_uuid)]


_CONTENTS_ERRORS: Final = (
    "CANNOT_CONTACT_HOST",
    "FEATURE_RESTRICTED",
    "HANDLE_INVALID",
    "OPERATION_NOT_ALLOWED",
)


@call(
    secret_call,
    name="get_contents",
    audit=Audit.SECRET,
    returns=STRING,
    role=Role.VM_ADMIN,
    errors=_CONTENTS_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class VtpmGetContents:
    """Return the VTPM's state, base64-encoded. It is empty until the VM has run.

    The state unlocks the guest's encrypted disks. The call fails if the state has been lost. The
    value is swtpm's state file, as in xapi. It appears neither in the event log nor in any record.
    Backup tools write it to a new VM's VTPM with VTPM.set_contents. If the state is missing, this
    call and the VM's start fail with OPERATION_NOT_ALLOWED
    (docs/how-to/uefi.md#recover-missing-tpm-state).
    """

    self: VtpmRef


@call(
    secret_call,
    name="set_contents",
    audit=Audit.ACTION,
    role=Role.VM_ADMIN,
    errors=(
        *_CONTENTS_ERRORS,
        "INVALID_VALUE",
        "OTHER_OPERATION_IN_PROGRESS",
        "VM_BAD_POWER_STATE",
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class VtpmSetContents:
    """Replace the VTPM's state with a result of get_contents, from this or another VTPM.

    The VM must be Halted. With "", the guest gets a new TPM at its next start.
    """

    self: VtpmRef
    contents: str


def decide_vtpm_written(pool: Pool, ref: VtpmRef, context: Context) -> list[ev.Event]:
    """Return the events that follow VTPM.set_contents, after a host has stored the state."""
    if (vtpm := pool.vtpms.get(ref)) is None:
        return []
    first = () if vtpm.has_state else (vev.VtpmInitialized(vtpm=ref),)
    return [*first, *_renew_replica(pool.vms[vtpm.VM], context)]


def vtpm_host_and_vm(pool: Pool, request: VtpmGetContents | VtpmSetContents) -> tuple[Host, Vm]:
    """Return a reachable host with access to the VTPM's state, and the VTPM's VM.

    Raises:
        FeatureRestricted: no host of the pool supports VTPMs.
        CannotContactHost: no suitable host is reachable.
        OperationNotAllowed: the state has yet to arrive after a failover.
        XenApiError: the request sets the state, but the VM is not halted and idle. A running TPM
            would not notice the change.
    """
    vm = pool.vms[lookup_record(pool.vtpms, "VTPM", request.self).VM]
    if isinstance(request, VtpmSetContents):
        _assert_halted_and_idle(vm)
    assert_vtpm_state_arrived(pool, vm)
    srs = srs_of_vm(pool, vm.ref, with_media=False)
    return choose_vtpm_host(pool, srs, vtpm_sr_of(pool, vm)), vm


def choose_vtpm_host(pool: Pool, srs: Sequence[SrRef], sr_uuid: str = "") -> Host:
    """Return a reachable host with access to the VTPM state of a VM with disks in `srs`.

    `sr_uuid` names the SR that holds the state, if any.

    Raises:
        FeatureRestricted: no host of the pool supports VTPMs.
        OperationNotAllowed: no host has plugged the SR that holds the state.
        CannotContactHost: no suitable host is reachable.
    """
    hosts = hosts_with_vtpms(pool, srs, sr_uuid)
    if not hosts and sr_uuid:
        raise OperationNotAllowed(
            f"no host has plugged the SR {sr_uuid}, which holds the TPM state"
        )
    if not hosts:
        raise FeatureRestricted("restrict_vtpm")
    if reachable := reachable_hosts(pool, hosts, srs):
        return pool.hosts[reachable[0]]
    raise CannotContactHost(hosts[0])


def allowed_vtpm_operations(pool: Pool, vtpm: Vtpm) -> tuple[VtpmOperation, ...]:
    """Return the operations that are allowed on the VTPM now."""
    vm = pool.vms[vtpm.VM]
    is_halted_and_idle = vm.power_state is PowerState.HALTED and not vm.current_operations
    return (VtpmOperation.DESTROY,) if is_halted_and_idle else ()
