"""Events of VTPMs, under the rules of events.py."""

from pool_master.core.schema.event import Event
from shared.xenapi.refs import HostRef, VmRef, VtpmRef


class VtpmCreated(Event, frozen=True, kw_only=True):
    """A VM was given a VTPM, from its next start on."""

    vtpm: VtpmRef
    uuid: str
    vm: VmRef
    is_unique: bool = False


class VtpmDestroyed(Event, frozen=True, kw_only=True):
    """The VM's VTPM was destroyed; `host` is to delete its state."""

    vtpm: VtpmRef
    host: HostRef
