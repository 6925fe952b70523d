"""VM.migrate_send and related API methods, and the protocol between two pools' masters.

VM.migrate_send, VM.assert_can_migrate and host.migrate_receive work both within a pool and across
pools. Two pools have no common coordinator, and either can lose its leader at any time. The source
pool therefore sends all requests and retries them (outgoing.py), and the destination pool only
responds (incoming.py).

Safety: requests are idempotent, and both sides decide from their event logs, so a new leader on
either side continues the migration. The guest arrives paused, and runs only after the source pool
has recorded that it has left. docs/design/migration.md#between-pools has the full argument.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import sha256
from typing import Final

from msgspec import Struct

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.acceptance import is_forced
from pool_master.core.migration.disk_migration import (
    HOST,
    Relocation,
    accept_migrate_send,
    check_can_mirror,
    validate_migrate_send,
)
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import vm_of
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import has_no_disk, users_of, vbds_of_vm, vdi_in
from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    STRING,
    Audit,
    StringMap,
    map_of,
    operation,
    secret_call,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.network import VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import VbdConfig, VdiConfig
from pool_master.core.state.vm import Vm, VmConfig
from pool_master.core.storage.vdi import guard_vdi
from pool_master.core.vm.creation import vm_of_task
from pool_master.core.vm.operations import accept
from shared.protocol.certificate import HostCa
from shared.protocol.guest_networks import SECURITY_GROUPS
from shared.protocol.migration import MigrateDomain
from shared.protocol.version import outdated_pool_error
from shared.xenapi.enums import PowerState, Role, VbdType, VdiOperation, VmOperation
from shared.xenapi.errors import (
    OperationNotAllowed,
    VdiInUse,
    VdiNotInMap,
    VifNotInMap,
    VmBadPowerState,
)
from shared.xenapi.refs import (
    NULL_HOST,
    ForeignRef,
    HostRef,
    NetworkRef,
    SrRef,
    VdiRef,
    VifRef,
    VmRef,
    derive_ref,
)
from shared.xenapi.virtual_hardware import has_version_3_devices

# The keys of the map that host.migrate_receive returns, in addition to HOST.
PROTOCOL: Final = "protocol"
TICKET: Final = "ticket"
MASTERS: Final = "masters"
AUTHORITY: Final = "authority"
# The capability of hosts that can migrate guests to another pool and its networks.
CROSS_POOL_CAPABILITY: Final = "cross-pool-migration"


class Stage(StrEnum):
    """The type of a request from the source pool to the destination pool."""

    CHECK = "check"  # check whether the VM would be accepted
    PREPARE = "prepare"  # create the VM with empty disks
    MOVE = "move"  # only report the state, while the guest is in transit
    COMMIT = "commit"  # resume the guest, which has left the source
    ABANDON = "abandon"  # roll back: remove the VM and its disks


class SentDisk(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A disk or an empty drive of a migrating VM.

    Attributes:
        device: the device name in the guest.
        vdi: the disk's settings, with the destination SR. None for an empty drive.
        content: for a halted VM or a read-only disk, the URL from which the destination pool reads the disk.
        allocated: the estimated amount of data in bytes, or 0 if unknown.
    """

    vbd: VbdConfig
    device: str
    vdi: VdiConfig | None = None
    content: str = ""
    allocated: int = 0


class SentVtpm(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The VTPM of a migrating VM.

    `contents` is the TPM state of a halted VM. The state of a running guest migrates with the
    guest. With `has_state`, the destination must not start the VM with a new TPM.
    """

    uuid: str
    is_unique: bool = False
    contents: bytes = b""
    has_state: bool = False


class SentVm(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The description of a migrating VM that the source pool sends to the destination pool.

    The settings of its devices refer to SRs and networks of the destination pool.

    Attributes:
        pool: the name of the source pool.
        address: the address of the source host.
        cpu_flags: the VM's last_boot_CPU_flags.
        authority: the certificate authority of the source pool's hosts.
        has_automatic_backups: a backup schedule with a time covers the VM in the source pool.
        has_snapshot_schedule: the VM has a snapshot schedule there, which does not migrate.
    """

    uuid: str
    incarnation: int
    config: VmConfig
    pool: str
    address: str = ""
    disks: tuple[SentDisk, ...] = ()
    vifs: tuple[VifConfig, ...] = ()
    vtpm: SentVtpm | None = None
    cpu_vendor: str = ""
    cpu_flags: dict[str, str] = {}
    is_halted: bool = False
    awaits_manual_start: bool = False
    authority: HostCa = HostCa()
    has_automatic_backups: bool = False
    has_snapshot_schedule: bool = False


class MigrationRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request from the source pool to the destination pool.

    As in XenServer, the VM keeps its UUID but gets a new reference, so clients of both pools can
    determine which pool has the VM.

    Attributes:
        ticket: the credential that authorizes the migration.
        move: an ID that distinguishes migrations with the same ticket.
        sent: the description of the VM, for the stages CHECK and PREPARE.
        protocol: the source pool's PROTOCOL_VERSION.
    """

    ticket: str
    move: str
    stage: Stage
    sent: SentVm | None = None
    protocol: int = 0

    @property
    def identity(self) -> str:
        """The migration's ID in the destination pool's log: a digest that hides the ticket."""
        return sha256(f"{self.ticket}/{self.move}".encode()).hexdigest()

    @property
    def vm(self) -> VmRef:
        """The VM's reference in the destination pool."""
        return VmRef(derive_ref(self.identity, "VM"))


class MigrationState(StrEnum):
    """The state of a migration in the destination pool."""

    PREPARING = "preparing"
    READY = "ready"
    COMMITTING = "committing"
    # The destination pool owns the VM, whether or not it is running.
    ARRIVED = "arrived"
    # The destination pool owns the VM, but its host died before reporting whether the guest ran.
    LOST = "lost"
    # The VM is not in the destination pool, and will not arrive.
    ABSENT = "absent"
    # The VM is not in the destination pool, but may have been. The outcome is no longer recorded.
    UNKNOWN = "unknown"


class MigrationResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The destination pool's response to a MigrationRequest.

    Attributes:
        progress: the progress of the destination pool's preparation, from 0 to 1.
        migrate_command: in the state READY, the action with which the source host sends the guest.
        copied_disks: in the state READY, the number of disks whose `content` has been read. A
            source pool with 0.3.0 checks it.
        error: the XenAPI error description if the VM was refused or the migration failed.
    """

    state: MigrationState
    progress: float = 0.0
    migrate_command: MigrateDomain | None = None
    copied_disks: int = 0
    error: tuple[str, ...] = ()


@call(
    secret_call,
    name="migrate_receive",
    audit=Audit.SECRET,
    returns=map_of(STRING, STRING),
    role=Role.VM_POWER_ADMIN,
    errors=("HANDLE_INVALID",),
    of="host",
)
@dataclass(frozen=True, slots=True, kw_only=True)
class MigrateReceive:
    """Authorize migrations to this host for one hour, and return `dest` for VM.migrate_send.

    A migration within the pool uses `network`, unless the host has no address on any network. A
    migration from another pool uses the host's management address. Pass OpaqueRef:NULL as `network`
    if the pool has none. Anyone who has the result can send VMs to this host without an account.
    """

    host: HostRef
    network: NetworkRef
    options: StringMap = field(default_factory=dict)


def _is_within_pool(pool: Pool, request: Relocation) -> bool:
    """Return whether the destination is in this pool, or the request has no ticket for another."""
    return TICKET not in request.dest or request.dest.get(HOST, "") in pool.hosts


def _migrated_vm(pool: Pool, context: Context, vm: VmRef) -> VmRef:
    """Return the VM's reference in the destination pool, or `vm` if it stayed in this pool."""
    return vm_of_task(pool, context) or vm


@call(
    operation,
    operation=VmOperation.MIGRATE_SEND,
    role=Role.VM_POWER_ADMIN,
    result=_migrated_vm,
    errors=("VM_MIGRATE_FAILED", "SR_FULL", "VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED"),
)
def migrate_send(
    pool: Pool,
    context: Context,
    vm: VmRef,
    dest: StringMap,
    *,
    live: bool,
    vdi_map: dict[VdiRef, SrRef] = EMPTY_MAP,
    vif_map: dict[VifRef, NetworkRef] = EMPTY_MAP,
    options: StringMap = EMPTY_MAP,
    vgpu_map: dict[ForeignRef, ForeignRef] = EMPTY_MAP,
) -> list[ev.Event]:
    """Migrate the VM to another host, optionally with its disks, and return the VM.

    `dest` is the result of host.migrate_receive. Within the pool, the VM may be Running, Halted or
    Suspended, or a template. The disks in `vdi_map` move to the given SRs. The other disks stay in
    their SRs, to which the host must have access. Snapshots, memory images and TPM state follow.

    A Running or Halted VM migrates to another vmpool pool with all its disks. `vdi_map` and `vif_map` then name SRs
    and networks of that pool. The VM keeps its UUID and gets a new reference. The options are those
    of VM.pool_migrate. `live` and `vgpu_map` are ignored.

    Within the pool:

    - The data takes the network in the option `network`, or else the one that host.migrate_receive
      was given.
    - A disk that is not in `vdi_map` and that the destination cannot access is VDI_NOT_IN_MAP. An
      SR in `vdi_map` that the destination cannot access is VM_REQUIRES_SR. VIFs must keep their
      networks (OPERATION_NOT_ALLOWED).
    - A moved disk may be a new VDI, which is `missing` until the VM switches to it. The old VDI is
      then deleted. If the migration fails, the new VDI is deleted instead. Read the VBDs again
      afterwards.
    - Snapshots, memory images and TPM state keep their references
      (docs/design/migration.md#moves-with-snapshots). `vdi_map` may name their VDIs too.
    - A disk that another VM has too is VDI_IN_USE, if that VM uses it or one of its hosts would
      lose access to it.
    - A Suspended VM needs a host that can resume it, unless the option `force` is set.
    - If a Running VM stays on its host, its disks move one after another. After a failure, the
      disks that have moved stay in their new SRs.

    To another pool (docs/design/migration.md#between-pools):

    - A missing entry of a map is VDI_NOT_IN_MAP or VIF_NOT_IN_MAP. CD drives must be empty.
    - If that pool refuses the VM, its error is returned, for example DUPLICATE_VM. If it does not
      respond, the error is VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED.
    - The VM's snapshots stay in the source pool.
    """
    request = Relocation(vm, dest, vdi_map, vif_map, options)
    if _is_within_pool(pool, request):
        return accept_migrate_send(pool, context, request)
    guest, arguments = _validate_outgoing(pool, request, is_check=False)
    kind, host = VmOperation.MIGRATE_SEND, guest.resident_on
    incarnation = guest.last_incarnation if arguments.is_halted else guest.incarnation
    return [accept(guest, kind, context, host=host, incarnation=incarnation, arguments=arguments)]


@call(
    operation,
    queries_hosts=True,
    operation=VmOperation.ASSERT_OPERATION_VALID,
    role=Role.VM_POWER_ADMIN,
    errors=("VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED",),
)
def assert_can_migrate(
    pool: Pool,
    context: Context,
    vm: VmRef,
    dest: StringMap,
    *,
    live: bool,
    vdi_map: dict[VdiRef, SrRef] = EMPTY_MAP,
    vif_map: dict[VifRef, NetworkRef] = EMPTY_MAP,
    options: StringMap = EMPTY_MAP,
    vgpu_map: dict[ForeignRef, ForeignRef] = EMPTY_MAP,
) -> list[ev.Event]:
    """Check whether VM.migrate_send would be accepted now, and raise its error if not.

    For a cross-pool migration, the destination pool is queried too. Within the pool, the
    destination host is queried, unless disks move with the VM. The query to another pool takes a
    moment.
    """
    request = Relocation(vm, dest, vdi_map, vif_map, options)
    if _is_within_pool(pool, request):
        validate_migrate_send(pool, request)
        return []
    guest, arguments = _validate_outgoing(pool, request, is_check=True)
    kind = VmOperation.ASSERT_OPERATION_VALID
    return [accept(guest, kind, context, host=NULL_HOST, arguments=arguments)]


def _leaving_vm(pool: Pool, request: Relocation) -> Vm:
    """Return the request's VM, or raise an error if its state does not allow it to leave the pool."""
    vm = vm_of(pool, request.vm)
    is_host_offline, force = pool.is_host_offline(vm), is_forced(request.options)
    kind = VmOperation.MIGRATE_SEND
    if error := operation_error(vm, kind, is_host_offline=is_host_offline, is_forced=force):
        raise error
    if vm.power_state is PowerState.SUSPENDED:
        expected = (PowerState.HALTED, PowerState.RUNNING)
        raise VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    return vm


def _assert_pools_support(pool: Pool, vm: Vm, dest: Mapping[str, str]) -> None:
    """Refuse a migration that the VM's host or the destination pool does not support."""
    # `dest` names the pool's latest hardware version, which is 3 unless a machine runs 0.2.0.
    if not has_version_3_devices(dest):
        raise OperationNotAllowed(outdated_pool_error("the destination pool"))
    # A pool with 0.3.0 would ignore the groups.
    if SECURITY_GROUPS not in dest and any(x.config.security_groups for x in vifs_of(pool, vm.ref)):
        raise OperationNotAllowed("the destination pool has no security groups: update it first")
    is_running = vm.power_state is not PowerState.HALTED
    if is_running and CROSS_POOL_CAPABILITY not in pool.hosts[vm.resident_on].capabilities:
        raise OperationNotAllowed(f"host {vm.resident_on} does not support cross-pool migration")


def _validate_outgoing(
    pool: Pool, request: Relocation, *, is_check: bool
) -> tuple[Vm, args.Outgoing]:
    """Validate a migration to another pool, and return the VM and the operation's arguments.

    `is_check` marks the operation as a dry run for VM.assert_can_migrate.

    Raises:
        XenApiError: the VM cannot leave the pool.
    """
    vm = _leaving_vm(pool, request)
    _assert_pools_support(pool, vm, request.dest)
    is_halted = vm.power_state is PowerState.HALTED
    disks = []
    for vbd in vbds_of_vm(pool, vm.ref):
        if has_no_disk(vbd):
            continue
        if vbd.config.type is VbdType.CD:
            raise OperationNotAllowed(
                f"{vdi_in(pool, vbd).config.name_label} is a CD, which cannot migrate to another pool; "
                f"eject it with `vmpool vm eject-cd {vm.uuid}`"
            )
        if vbd.config.VDI not in request.vdi_map:
            raise VdiNotInMap(vbd.config.VDI)
        vdi = guard_vdi(pool, vdi_in(pool, vbd), VdiOperation.COPY)
        if any(other.ref != vbd.ref for other in users_of(pool, vdi)):
            raise VdiInUse(vdi.ref, VdiOperation.MIRROR)
        disks.append(vbd)
    if not is_halted:
        check_can_mirror(pool, disks, vm.resident_on)
    for vif in vifs_of(pool, vm.ref):
        if vif.ref not in request.vif_map:
            raise VifNotInMap(vif.ref)
    return vm, args.Outgoing(
        ticket=request.dest[TICKET],
        masters=request.dest.get(MASTERS, ""),
        authority=request.dest.get(AUTHORITY, ""),
        options=request.options,
        srs={vbd.config.VDI: request.vdi_map[vbd.config.VDI] for vbd in disks},
        networks=request.vif_map,
        is_check=is_check,
        is_halted=is_halted,
    )
