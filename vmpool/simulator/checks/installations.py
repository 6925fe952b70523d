"""Checks that installed VMs are complete or absent, and that uninstalled ones are gone (I53, I55).

- A successful installation gives a VM with all requested devices, and one request gives one VM.
- After recovery, no other VM, disk or image of an installation exists.
- No VM loses a disk, and no VM is removed unless its client has uninstalled it.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import children_of, vbds_of_vdi, vbds_of_vm
from pool_master.core.state.storage import StorageTask, Vdi
from pool_master.core.vm.installation.plan import installed_vm
from pool_master.core.vm.interrupted_transfers import INSTALLATION_METHOD
from shared.xenapi.refs import TaskRef, VbdRef, VdiRef, VmRef
from vmpool.simulator.checks.invariants import Checks

COMPLETE_OR_ABSENT: Final = "55 An installed VM is complete or absent"
# The names of all installed VMs, and of their snapshots and disks, begin with this.
NAME_PREFIX: Final = "installed "


class InstallationChecks:
    """Checks the installations of one cluster, and reports violations to its `Checks`.

    Attributes:
        requested: The number of VBDs and VIFs that each VM must have, by name.
        spare_disks: The disks that may exist without a VM, and must never be deleted.
        undeleted: The disks whose deletion by VM.uninstall has failed. The user deletes them.
    """

    def __init__(self, checks: Checks) -> None:
        self.requested: dict[str, tuple[int, int]] = {}
        self.spare_disks: list[str] = []
        self.undeleted: list[VdiRef] = []
        self._checks = checks
        # The disks of each complete VM or snapshot that has not been uninstalled.
        self._disks: dict[VmRef, list[VdiRef]] = {}
        self._installed_names: set[str] = set()
        # The UUIDs of the disks and base images. A scan finds a lost image under its UUID.
        self._images: set[str] = set()
        self._deletions: dict[TaskRef, VdiRef] = {}
        checks.listeners.append(self._on_event)

    def __contains__(self, ref: object) -> bool:
        """Return whether a VM, VBD or VDI belongs to the installing clients."""
        pool, name = self._checks.pool, str(ref)
        if (vdi := pool.vdis.get(VdiRef(name))) is not None:
            return self._is_installed(vdi) or name in self.spare_disks
        vbd = pool.vbds.get(VbdRef(name))
        vm = pool.vms.get(VmRef(name) if vbd is None else vbd.config.VM)
        return vm is not None and vm.config.name_label.startswith(NAME_PREFIX)

    @property
    def vms(self) -> list[VmRef]:
        """The complete VMs, templates and snapshots."""
        return list(self._disks)

    def _on_event(self, recorded: ev.RecordedEvent) -> None:
        pool, is_uninstall = self._checks.pool, recorded.cause.endswith("VM.uninstall")
        match recorded.event:
            case sev.StorageOperationAccepted(kind=StorageTask.DESTROY) as event if is_uninstall:
                self._deletions[event.task] = event.vdi
            case sev.StorageOperationAccepted() as event:
                if recorded.cause.endswith("VM.install") or event.vm in self:
                    self._images |= {y for x in event.new_disks for y in (x.uuid, x.base) if y}
            case ev.TaskFailed(task=ref) if ref in self._deletions:
                self.undeleted.append(self._deletions.pop(ref))
            case ev.TaskSucceeded(task=ref) if task := pool.tasks.get(ref):
                if task.method == INSTALLATION_METHOD:
                    self._check_complete(installed_vm(task.command_id))
            case ev.VmCreated(vm=snapshot, snapshot_of=vm) if vm in self._disks:
                self._disks[snapshot] = []
            case sev.VbdCreated(config=config) if config.VM in self._disks:
                self._disks[config.VM].append(config.VDI)
            case ev.VmDestroyed(vm=vm) if is_uninstall:
                self._disks.pop(vm, None)
            case _:
                pass

    def _check_complete(self, ref: VmRef) -> None:
        pool = self._checks.pool
        config = pool.vms[ref].config
        name, found = config.name_label, (len(vbds_of_vm(pool, ref)), len(vifs_of(pool, ref)))
        if found != self.requested[name] or config.blocked_operations:
            text = f"{name} is blocked, or has {found} VBDs and VIFs for {self.requested[name]}"
            self._checks.fail(COMPLETE_OR_ABSENT, text)
        if name in self._installed_names:
            self._checks.fail(COMPLETE_OR_ABSENT, f"{name} was installed twice")
        self._installed_names.add(name)
        self._disks[ref] = [vbd.config.VDI for vbd in vbds_of_vm(pool, ref)]

    def problems(self) -> list[str]:
        """Describe each object that is left over or lost. An installation in progress counts."""
        pool = self._checks.pool
        own = (vm for vm in pool.vms.values() if vm.ref in self)
        vms = (x for x in own if (x.snapshot_of if x.is_a_snapshot else x.ref) not in self._disks)
        tasks = (x for x in pool.tasks.values() if x.method == INSTALLATION_METHOD)
        return [
            *(f"the installation {x.ref} has not ended" for x in tasks if not x.is_finished),
            *(f"the VM {vm.config.name_label} is left over" for vm in vms),
            *(
                f"the image {vdi.location} ({vdi.config.name_label}) is left over"
                for vdi in pool.vdis.values()
                if self._is_installed(vdi) and self._is_unused(vdi)
            ),
            *(f"the disk {ref} was deleted" for ref in self.spare_disks if ref not in pool.vdis),
            *(
                f"{vm} has lost its disk {vdi}"
                for vm, disks in self._disks.items()
                for vdi in disks
                if vdi not in pool.vdis
                or pool.vdis[vdi].missing
                or not any(vm == x.config.VM for x in vbds_of_vdi(pool, vdi))
            ),
        ]

    def _is_installed(self, vdi: Vdi) -> bool:
        return vdi.uuid in self._images or vdi.location.rpartition(".")[0] in self._images

    def _is_unused(self, vdi: Vdi) -> bool:
        pool = self._checks.pool
        return not (vbds_of_vdi(pool, vdi.ref) or children_of(pool, vdi.ref))
