"""The event that records access to a guest's console, under the rules of events.py."""

from pool_master.core.schema.event import Event
from shared.xenapi.enums import ConsoleProtocol
from shared.xenapi.refs import ConsoleRef, VmRef


class ConsoleOpened(Event, frozen=True, kw_only=True):
    """A user was connected to the guest's screen or text console, and may see and type there."""

    console: ConsoleRef
    vm: VmRef
    protocol: ConsoleProtocol
