"""The import of one VM: its plan, its original, and its copy in the pool."""

from contextlib import suppress
from functools import cached_property

from pool_master.shell.transfers.import_choices import ImportChoices
from pool_master.shell.transfers.ovf import OvfVm
from vmpool.client.errors import NotFound
from vmpool.client.lookup import find
from vmpool.client.pool_client import PoolClient
from vmpool.importing.vmware.hardware import PortGroup, describe_vm, port_group_of
from vmpool.importing.vmware.original import Original, Status
from vmpool.importing.vmware.plan import StateFile, TrackedDisk
from vmpool.importing.vmware.pool_copy import PoolCopy
from vmpool.importing.vmware.session import Session


class VmImport:
    """Both sides of the import of the VM with the instance UUID `uuid`."""

    def __init__(self, client: PoolClient, session: Session, states: StateFile, uuid: str) -> None:
        self.client, self.session, self.states, self.uuid = client, session, states, uuid
        self.plan, self.progress = session.plan, session.progress
        self.planned = self.plan.vms[uuid]
        self.name = self.planned.name
        self.original = Original(session, uuid)
        self.copy = PoolCopy(client, self.progress, states, uuid)
        self.state = self.copy.state

    @cached_property
    def sr(self) -> str:
        """The reference of the SR for the disks."""
        return find(self.client, "SR", self.planned.sr)

    def port_groups(self, status: Status) -> list[PortGroup]:
        """Return the port group of each NIC."""
        return [port_group_of(self.session, status.runtime.host, nic) for nic in status.nics]

    def describe(self, status: Status) -> OvfVm:
        """Return the description of the original without its disks."""
        return describe_vm(self.name, status.config, self.port_groups(status))

    def networks(self, status: Status) -> dict[str, str]:
        """Return the reference of the pool's network for each port group that has one."""
        found = {}
        for key in map(str, self.port_groups(status)):
            with suppress(NotFound):
                if name := self.plan.networks.get(key):
                    found[key] = find(self.client, "network", name)
        return found

    def prepare_copy(self, status: Status) -> None:
        """Create the copy, or update its settings."""
        choices = ImportChoices(sr=self.sr, networks=self.networks(status), keeps_macs=True)
        description = self.describe(status)
        if unmapped := [x for x in description.networks if x not in choices.networks]:
            raise NotFound(f"the port group {unmapped[0]} has no network: map it in the plan")
        self.copy.prepare(description, choices)

    def trusts_tracking(self, status: Status) -> bool:
        """Return whether the tracking is on, and cannot have a fault from the past.

        VMware has documented faults that lose changes until a reset, for example after a disk has
        grown. Only tracking that this import has started, on disks of the same size, is trusted.
        """
        tracked = {x.rpartition("/")[0]: x for x in self.state.tracked_disks}
        return bool(status.config.changeTrackingEnabled and tracked) and all(
            tracked.get(x.identity.rpartition("/")[0], x.identity) == x.identity
            for x in status.disks
        )

    def can_start_tracking(self, status: Status) -> bool:
        """Return whether changed block tracking is off or not trusted, and could be started."""
        return not (self.plan.read_only or status.foreign_snapshots or self.trusts_tracking(status))

    def start_tracking(self, status: Status) -> None:
        """Enable changed block tracking, and first discard any earlier one."""
        state = self.state
        state.disks = [TrackedDisk(x.identity, "") for x in state.disks]
        state.tracked_disks = []
        state.is_resetting |= bool(status.config.changeTrackingEnabled)
        state.is_in_pass |= state.is_resetting
        self.states.save()
        if state.is_resetting:
            self.original.discard_tracking()
        self.original.enable_tracking()
        state.tracked_disks = [x.identity for x in status.disks]
        state.is_resetting = state.is_in_pass = False
        self.states.save()
