"""Identifies the machine behind a host, so that a clone of its disk cannot act as that host.

A copy of a host's disk has the host's keys and command journal too, but must not get its lease
(I12). The identity is therefore read from the hardware, never from a disk.
"""

from msgspec import Struct


class Hardware(Struct, frozen=True, omit_defaults=True):
    """A machine's hardware identity: its board's `serial` and its NICs' MAC addresses (`cards`)."""

    serial: str = ""
    cards: tuple[str, ...] = ()

    def is_same(self, other: Hardware) -> bool:
        """Return whether two hardware identities may belong to the same machine.

        The serials must be equal. Because all boards of a model may share a serial, one MAC address
        must also match if both sides have any; the other NICs may have been replaced. An empty
        identity, as in a container, matches every machine.
        """
        if Hardware() in (self, other):
            return True
        shares_a_mac = not {*self.cards}.isdisjoint(other.cards)
        return self.serial == other.serial and (shares_a_mac or not (self.cards and other.cards))


class MachineIdentity(Struct, frozen=True, omit_defaults=True):
    """The identity of a machine and of its current boot.

    Attributes:
        boot_id: The kernel's boot ID, or "" if it is not known yet.
        hardware: The hardware identity.
        confirmed_s: The Unix time at which an administrator confirmed that this machine replaces
            another, or 0 if no confirmation was needed.
    """

    boot_id: str = ""
    hardware: Hardware = Hardware()
    confirmed_s: int = 0

    def is_same_boot(self, boot_id: str) -> bool:
        """Return whether `boot_id` equals this boot's ID, or either of the two is unknown."""
        return boot_id == self.boot_id or "" in (boot_id, self.boot_id)
