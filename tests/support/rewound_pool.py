"""A pool that is backed up, continues, and is then restored from its backup.

The state of the pool before its loss stands for the storage and the guests: the hosts of the
restored pool report its images and its running VMs.
"""

from typing import Any, Final, Self

from pool_master.core.log import events as ev
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.reconciler.storage.scans import decide_comparisons
from pool_master.core.recovery.restored_disks import decide_restored_disks
from pool_master.core.rules.storage.disks import disks_of, layers_of, vdi_in
from pool_master.core.state.pool import HostOperationRecord
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vdi
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.coalescing import decide_merges
from pool_master.core.storage.disk_configs import disk_configs
from pool_master.core.vm.reverting import decide_reverts
from shared.protocol.messages import (
    AttachedDisk,
    CommandSucceeded,
    DomainObservation,
    ReportBody,
)
from shared.protocol.storage import DiskObservation, StorageObservation
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import SrRef, VmRef, derive_ref
from tests.support.controllers import ROUNDS_MAX, run_until_stable
from tests.support.facts import VM, a_pool, domain_observation, host_ref, inventory, vm_created
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    an_sr,
    storage_observation,
    vbd_created,
    vdi_created,
)

SECOND_SR: Final = SrRef(derive_ref("second", "SR"))
# The local SR of host 2.
LOCAL_SR: Final = SrRef(derive_ref("local", "SR"))
CAPABILITIES: Final = ("hvm", "live-snapshots", "storage-migration")
_HOSTS: Final = (1, 2)


class RewoundPool:
    """Two hosts with two shared SRs, and a halted VM with one disk.

    Attributes:
        example: the current pool.
        lost: the pool at the time of its loss; before that, the same as `example`.
        images: by SR, the images that scans find in addition to those of `lost`.
        marks: by SR, the marks that scans find.
        unreadable: the names of the images that scans skip.
    """

    def __init__(self, *more: ev.Event, sr: SrRef = SR) -> None:
        self.example = self.lost = given(
            *a_pool(2, capabilities=CAPABILITIES),
            *an_sr(1, 2),
            *an_sr(1, 2, sr=SECOND_SR, device_config={"location": "/srv/second"}),
            *an_sr(2, sr=LOCAL_SR, type="file", device_config={"location": "/srv/local"}),
            vdi_created(sr=sr),
            vm_created(name_label="web"),
            vbd_created(),
            *more,
        )
        self.images: dict[SrRef, list[DiskObservation]] = {}
        self.marks: dict[SrRef, list[str]] = {}
        self.unreadable: tuple[str, ...] = ()
        self._backup: list[ev.Event] = []

    def call(self, method: str, *arguments: Any) -> Self:
        """Call an API method, and let the hosts and the controllers finish all work."""
        self.example.when_called(method, *arguments).then_apply()
        return self.settle()

    def start(self, vm: VmRef = VM, host: int = 1) -> Self:
        """Start a VM."""
        return self.call("VM.start_on", vm, host_ref(host), False, False)

    def snapshot(self) -> VmRef:
        """Take a snapshot of `VM`, and return it."""
        self.call("VM.snapshot", VM, "snapshot", [])
        return VmRef(self.example.pool.linked_refs("VM.snapshots", VM)[-1])

    def destroy(self, vm: VmRef) -> Self:
        """Destroy a VM or a snapshot with its disks."""
        disks = [vbd.config.VDI for vbd in disks_of(self.example.pool, self.example.vm(vm))]
        self.call("VM.destroy", vm)
        for disk in disks:
            self.call("VDI.destroy", disk)
        return self

    def disk(self, vm: VmRef = VM) -> Vdi:
        """Return the VM's first disk."""
        return vdi_in(self.example.pool, disks_of(self.example.pool, self.example.vm(vm))[0])

    def back_up(self) -> Self:
        """Take the backup that `restore` uses."""
        self._backup = [recorded.event for recorded in self.example.log]
        return self

    def restore(self, *, dead: tuple[int, ...] = (), settles: bool = True) -> Self:
        """Restore the backup, and let the hosts report, except those that are declared `dead`."""
        self.example = given(*self._backup).skip_commands(1_000).after(1_000)
        self.example.record(decide_pool_restore(self.example.pool))
        for number in _HOSTS:
            if number in dead:
                self.example.when_lost(host_ref(number)).then_apply()
            else:
                self.report_inventory(number)
        return self.settle() if settles else self

    def report_inventory(self, number: int) -> None:
        """Let a host report the guests that it ran when the pool was lost."""
        vms = (x for x in self.lost.guests.values() if x.resident_on == host_ref(number))
        domains = [_domain(self.lost, vm.ref, vm.incarnation) for vm in vms]
        self.report_as(inventory(number, *domains, capabilities=CAPABILITIES), number)

    def settle(self) -> Self:
        """Run the controllers, and let all commands succeed, until nothing is left to do."""
        controllers = (decide_comparisons, decide_restored_disks, decide_reverts, decide_merges)
        for _ in range(ROUNDS_MAX):
            run_until_stable(self.example, *controllers)
            operations = self.example.pool.operations.values()
            ready = (x for x in operations if not getattr(x, "awaits_shutdown", False))
            if not isinstance(operation := next(ready, None), HostOperationRecord):
                return self
            self._succeed(operation)
        raise AssertionError("the operations do not end")

    def chains(self, vm: VmRef = VM, *, of: Example | None = None) -> list[list[str]]:
        """Return the names of the images of each of the VM's disks, from the top down."""
        pool = (of or self.example).pool
        disks = (vdi_in(pool, vbd) for vbd in disks_of(pool, pool.vms[vm]))
        return [[image.location for image in layers_of(pool, disk)] for disk in disks]

    def report(self, kind: str) -> list[str]:
        """Return the texts of one section of the restore report."""
        entries = self.example.answer("pool.get_restore_report")
        return [entry["text"] for entry in entries if entry["kind"] == kind]

    def _succeed(self, operation: HostOperationRecord) -> None:
        storage, domain = None, None
        if isinstance(operation, StorageOperationRecord):
            storage = self._scan(operation.sr) if operation.kind is StorageTask.SCAN else None
        elif getattr(operation, "kind", None) not in {
            VmOperation.HARD_SHUTDOWN,
            VmOperation.SUSPEND,
        }:
            domain = _domain(self.example, operation.vm, operation.incarnation)
        result = CommandSucceeded(
            command_id=operation.command_id,
            task=operation.task,
            vm_uuid="",
            incarnation=0,
            storage=storage,
            observation=domain and with_changes(domain, disks=None),
        )
        self.report_as(result, next(x for x in _HOSTS if host_ref(x) == operation.host))

    def report_as(self, body: ReportBody, number: int) -> None:
        """Let a host send a report."""
        sequence = self.example.host(host_ref(number)).report_sequence + 1
        self.example.when_host_reports(body, number=number, sequence=sequence).then_apply()

    def _scan(self, sr: SrRef) -> StorageObservation:
        vdis = self.lost.pool.vdis
        images = [
            DiskObservation(
                location=vdi.location,
                virtual_size=vdi.config.virtual_size,
                physical_utilisation=0,
                backing=vdis[vdi.parent].location if vdi.parent in vdis else "",
            )
            for vdi in vdis.values()
            if sr == vdi.config.SR
        ]
        images += self.images.get(sr, [])
        skipped = tuple(x.location for x in images if x.location in self.unreadable)
        readable = (x for x in images if x.location not in skipped)
        marks = tuple(self.marks.get(sr, ()))
        return with_changes(storage_observation(*readable), skipped=skipped, marks=marks)


def _domain(example: Example, ref: VmRef, incarnation: int) -> DomainObservation:
    vm = example.vm(ref)
    is_running = vm.power_state is PowerState.RUNNING
    configs = disk_configs(example.pool, ref, vm.resident_on) if is_running else ()
    disks = tuple(AttachedDisk(device=x.device, source=x.source) for x in configs)
    return domain_observation(uuid=vm.uuid, incarnation=incarnation, disks=disks, cpu_flags={})
