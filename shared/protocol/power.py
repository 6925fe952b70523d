"""Messages about shutting down or rebooting a host's machine; see messages.py."""

from msgspec import Struct

from shared.protocol.action import Action


class StopMachine(Action, frozen=True, kw_only=True):
    """Shut down or reboot the machine through its operating system.

    The command succeeds if the machine's boot ID is no longer `boot_id`.
    """

    reboots: bool
    boot_id: str


class MachineStopping(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that the machine is shutting down, and its agent is waiting for guests to leave."""
