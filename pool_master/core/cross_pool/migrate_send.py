"""VM.migrate_send, VM.assert_can_migrate and host.migrate_receive, within a pool and to another one; and what the masters of
two pools tell each other for that.

Rules: the pool that the VM leaves asks, and repeats its question; the other one only answers. So each of them may lose its
leader at any time. How both agree on who has the guest is in ADR 35.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import sha256
from typing import Final

from msgspec import Struct

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.disks import has_no_disk, users_of, vbds_of_vm, vdi_in
from pool_master.core.rules.lookup import vm_of
from pool_master.core.rules.vifs import vifs_of
from pool_master.core.rules.vm_operations import operation_error
from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    STRING,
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
from pool_master.core.vm.disk_migration import (
    HOST,
    Relocation,
    check_mirrored,
    check_relocation,
    relocate,
)
from pool_master.core.vm.migration import is_forced
from pool_master.core.vm.operations import accept
from shared.protocol.certificate import HostsAuthority
from shared.protocol.migration import MigrateDomain
from shared.xenapi.enums import PowerState, Role, VbdType, VdiOperation, VmOperation
from shared.xenapi.errors import OperationNotAllowed, VdiInUse, VdiNotInMap, VifNotInMap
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

# The keys of what host.migrate_receive returns, beside HOST.
TICKET: Final = "ticket"
MASTERS: Final = "masters"
AUTHORITY: Final = "authority"
# The capability of hosts that can send guests to networks of another pool.
CROSSES_POOLS: Final = "cross-pool-migration"


class Stage(StrEnum):
    """What the pool that a VM leaves wants of the other one."""

    CHECK = "check"  # whether it would take the VM
    PREPARE = "prepare"  # a VM with empty disks
    MOVE = "move"  # nothing but its state: the guest is on its way
    SETTLE = "settle"  # to let the guest run: nothing of it is left here
    ABANDON = "abandon"  # to remove all that it has of the VM


class SentDisk(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A disk of the VM, or an empty drive, with the SR that it gets.

    `device` is its name in the guest. Of a Halted VM, `content` is the URL at which the other pool reads it.
    `allocated` estimates its data in bytes; 0 if that is unknown.
    """

    vbd: VbdConfig
    device: str
    vdi: VdiConfig | None = None
    content: str = ""
    allocated: int = 0


class SentVtpm(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The TPM of the VM. Of a Halted one, `contents` is what it holds; a running guest brings that along."""

    uuid: str
    is_unique: bool = False
    contents: bytes = b""


class SentVm(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A VM as it leaves a pool: its settings, and those of its devices, which name SRs and networks of the other pool.

    `pool` is the name of the one that it leaves, `authority` who has certified its hosts, `address` that of the VM's host.
    `cpu_flags` are its last_boot_CPU_flags.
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
    authority: HostsAuthority = HostsAuthority()


class MigrationRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A question to the other pool. `ticket` permits the migration, `move` tells it from others with the same ticket.

    `sent` describes the VM, where it is needed. The VM keeps its uuid, and gets another reference, as in XenServer: clients
    that know both pools tell by it which one has the VM.
    """

    ticket: str
    move: str
    stage: Stage
    sent: SentVm | None = None

    @property
    def identity(self) -> str:
        """The name of the migration in the log of the other pool, from which nobody can tell the ticket."""
        return sha256(f"{self.ticket}/{self.move}".encode()).hexdigest()

    @property
    def vm(self) -> VmRef:
        """The VM's reference in the other pool."""
        return VmRef(derive_ref(self.identity, "VM"))


class MigrationState(StrEnum):
    """How far a VM has come in the other pool."""

    PREPARING = "preparing"
    READY = "ready"
    SETTLING = "settling"
    ARRIVED = "arrived"  # it is that pool's, running or not
    LOST = (
        "lost"  # it is that pool's; its host was lost before it could say whether it has run there
    )
    ABSENT = "absent"  # it is not there, and will not be
    UNKNOWN = "unknown"  # it is not there, but may have been: the pool has forgotten how the migration ended


class MigrationAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The other pool's answer. `there`: what the VM's host has to do; `error`: why it does not take the VM.

    `progress` is that of what the other pool does (0 to 1).
    """

    state: MigrationState
    progress: float = 0.0
    there: MigrateDomain | None = None
    error: tuple[str, ...] = ()


@call(
    secret_call,
    name="migrate_receive",
    returns=map_of(STRING, STRING),
    role=Role.VM_POWER_ADMIN,
    errors=("HANDLE_INVALID",),
    of="host",
)
@dataclass(frozen=True, slots=True, kw_only=True)
class MigrateReceive:
    """Permit that a VM migrates to this host, within an hour; returns what VM.migrate_send needs as `dest`.

    Hosts choose the network themselves; it is OpaqueRef:NULL if the pool has none. Whoever knows the
    answer can send VMs here, and needs no account.
    """

    host: HostRef
    network: NetworkRef
    options: StringMap = field(default_factory=dict)


def _is_within(pool: Pool, move: Relocation) -> bool:
    return TICKET not in move.dest or move.dest.get(HOST, "") in pool.hosts


def _moved(pool: Pool, context: Context, vm: VmRef) -> VmRef:
    """Return the VM, by the reference that it has in the other pool if it has gone there."""
    return vm_of_task(pool, context) or vm


@call(
    operation,
    operation=VmOperation.MIGRATE_SEND,
    role=Role.VM_POWER_ADMIN,
    result=_moved,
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
    """Migrate the VM to another host, with its disks if they are to be in other SRs; returns the VM.

    `dest` is the answer of host.migrate_receive. Within the pool, the VM is running or Halted, the disks in `vdi_map` move
    to these SRs, and the others stay in theirs, which the host must reach. It leaves for another vmpool with all its
    disks: `vdi_map` and `vif_map` then name SRs and networks there, and it keeps its reference and its uuid. Options: those
    of pool_migrate. XenAPI reference 6.6.
    """
    move = Relocation(vm, dest, vdi_map, vif_map, options)
    if _is_within(pool, move):
        return relocate(pool, context, move)
    guest, arguments = _checked(pool, move, is_check=False)
    kind, host = VmOperation.MIGRATE_SEND, guest.resident_on
    number = guest.last_incarnation if arguments.is_halted else guest.incarnation
    return [accept(guest, kind, context, host=host, incarnation=number, arguments=arguments)]


@call(
    operation,
    asks_hosts=True,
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
    """Check whether VM.migrate_send would be accepted now, by the other pool too; error if not.

    Within the pool, the host is asked whether it would let the VM arrive, unless disks move with it.
    XenAPI reference 6.6: another pool is asked, which takes a moment.
    """
    move = Relocation(vm, dest, vdi_map, vif_map, options)
    if _is_within(pool, move):
        check_relocation(pool, move)
        return []
    guest, arguments = _checked(pool, move, is_check=True)
    kind = VmOperation.ASSERT_OPERATION_VALID
    return [accept(guest, kind, context, host=NULL_HOST, arguments=arguments)]


def _checked(pool: Pool, move: Relocation, *, is_check: bool) -> tuple[Vm, args.Outgoing]:
    """Return the VM and how it leaves the pool, or raise why it cannot."""
    vm = vm_of(pool, move.vm)
    is_host_offline, force = pool.is_host_offline(vm), is_forced(move.options)
    kind = VmOperation.MIGRATE_SEND
    if error := operation_error(vm, kind, is_host_offline=is_host_offline, is_forced=force):
        raise error
    is_halted = vm.power_state is PowerState.HALTED
    if not is_halted and CROSSES_POOLS not in pool.hosts[vm.resident_on].capabilities:
        raise OperationNotAllowed(f"{vm.resident_on} cannot send VMs to another pool")
    disks = []
    for vbd in vbds_of_vm(pool, vm.ref):
        if has_no_disk(vbd):
            continue
        if vbd.config.type is VbdType.CD:
            raise OperationNotAllowed(f"eject the medium of {vbd.ref}: it stays in this pool")
        if vbd.config.VDI not in move.vdi_map:
            raise VdiNotInMap(vbd.config.VDI)
        vdi = guard_vdi(pool, vdi_in(pool, vbd), VdiOperation.COPY)
        if any(other.ref != vbd.ref for other in users_of(pool, vdi)):
            raise VdiInUse(vdi.ref, VdiOperation.MIRROR)
        disks.append(vbd)
    if not is_halted:
        check_mirrored(pool, disks, vm.resident_on)
    for vif in vifs_of(pool, vm.ref):
        if vif.ref not in move.vif_map:
            raise VifNotInMap(vif.ref)
    return vm, args.Outgoing(
        ticket=move.dest[TICKET],
        masters=move.dest.get(MASTERS, ""),
        authority=move.dest.get(AUTHORITY, ""),
        options=move.options,
        srs={vbd.config.VDI: move.vdi_map[vbd.config.VDI] for vbd in disks},
        networks=move.vif_map,
        is_check=is_check,
        is_halted=is_halted,
    )
