"""Plans the migration of a VM to a host: which disks move to which SRs, and which CDs are ejected.

Clients never choose destination SRs (docs/design/migration.md#mirrored-disks). They show the plan,
and request it with the option MOVE_DISKS of VM.pool_migrate. A plan does not mean that the VM can
migrate.

Only disks that the destination cannot access move, unless the user names an SR. The SR of the VM's
replica comes first, because only changes are sent. Local SRs come before shared ones, on which high
availability depends. Sizes are the last measurement, or a thick volume's full size, and the
destination still checks its space.
"""

from typing import Final, NamedTuple

from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disks_of,
    inaccessible_media,
    vdi_in,
)
from pool_master.core.rules.storage.sr_choice import choose_srs
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ConfiguredReplication
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import VmRequiresSr
from shared.xenapi.refs import NULL_SR, HostRef, SrRef, VdiRef

# The options of VM.pool_migrate that let disks move, and that name their destination SR.
MOVE_DISKS: Final = "move_disks"
DESTINATION_SR: Final = "sr"


class MigrationPlan(NamedTuple):
    """The changes of storage that a migration needs.

    Attributes:
        vdi_map: the destination SR of each disk of the VM that moves.
        ejected: the CD drives whose media the host cannot access.
    """

    vdi_map: dict[VdiRef, SrRef]
    ejected: tuple[Vbd, ...]


def plan_migration(pool: Pool, vm: Vm, host: HostRef, sr: SrRef = NULL_SR) -> MigrationPlan:
    """Return the plan for moving a VM or template to `host`.

    With `sr`, all disks move to that SR. Otherwise only the disks that the host cannot access move,
    to the SRs that `choose_srs` returns.

    Raises:
        VmRequiresSr: the host cannot access `sr`.
        XenApiError: as for `choose_srs`.
    """
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    if sr != NULL_SR:
        if not can_access_sr(pool, host, sr):
            raise VmRequiresSr(vm.ref, sr)
        vdi_map = {vdi.ref: sr for vdi in disks if sr != vdi.config.SR}
    else:
        moving = [vdi for vdi in disks if not can_access_sr(pool, host, vdi.config.SR)]
        replication = vm.replication
        preferred = replication.sr if isinstance(replication, ConfiguredReplication) else NULL_SR
        vdi_map = choose_srs(pool, moving, host, preferred=preferred)
    return MigrationPlan(vdi_map, tuple(inaccessible_media(pool, vm.ref, [host])))
