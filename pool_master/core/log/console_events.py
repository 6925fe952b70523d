"""The event that records access to a guest's console. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from shared.xenapi.enums import ConsoleProtocol
from shared.xenapi.refs import ConsoleRef, VmRef


class ConsoleOpened(Event, frozen=True, kw_only=True):
    """A user was connected to the guest's graphical or text console, and can view it and type."""

    console: ConsoleRef
    vm: VmRef
    protocol: ConsoleProtocol


class ConsoleLogRead(Event, frozen=True, kw_only=True):
    """A user requested the earlier output of the guest's serial console."""

    vm: VmRef
