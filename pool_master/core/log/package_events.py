"""The event about the operating system's packages on a machine."""

from pool_master.core.schema.event import Event
from pool_master.core.state.packages import MachinePackages


class MachinePackagesChanged(Event, frozen=True, kw_only=True):
    """The pending package updates of a machine, or its response to a patch run, have changed.

    `machine` is the UUID of the machine, which is also that of its host.
    """

    machine: str
    name: str
    packages: MachinePackages
