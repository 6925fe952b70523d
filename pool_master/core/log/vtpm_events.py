"""Events about virtual TPMs. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from shared.xenapi.refs import HostRef, VmRef, VtpmRef


class VtpmCreated(Event, frozen=True, kw_only=True):
    """A VTPM was added to a VM, effective from its next start.

    `sr_uuid` names the SR on a shared LUN that holds its state, or is "" for the hosts' directory.
    """

    vtpm: VtpmRef
    uuid: str
    vm: VmRef
    is_unique: bool = False
    sr_uuid: str = ""


class VtpmDestroyed(Event, frozen=True, kw_only=True):
    """The VM's VTPM was destroyed. `host` must delete its state."""

    vtpm: VtpmRef
    host: HostRef
