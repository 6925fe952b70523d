"""The list of guests that are exempt from self-fencing, as the leader sends it to a host."""

from typing import Final

from msgspec import Struct

# The wildcard that stands for all VMs in a list.
ALL_VMS: Final = "*"


class UnboundGuests(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The VMs that a host keeps running when its lease expires.

    This is safe because the pool does not restart these VMs elsewhere automatically.

    Attributes:
        version: The leader's term, and a number that rises with each list of that term. A host
            replaces its list only with one of a higher version.
        vms: VM UUIDs, or ALL_VMS.
    """

    version: tuple[int, int] = (0, 0)
    vms: tuple[str, ...] = ()

    def __contains__(self, vm_uuid: str) -> bool:
        """Return whether the VM is exempt from self-fencing, by its UUID or through ALL_VMS."""
        return vm_uuid in self.vms or ALL_VMS in self.vms


NONE_UNBOUND: Final = UnboundGuests()


def intersect_vms(one: tuple[str, ...], other: tuple[str, ...]) -> tuple[str, ...]:
    """Return the intersection of two lists of VM UUIDs, either of which may contain ALL_VMS."""
    if ALL_VMS in one:
        return other
    return one if ALL_VMS in other else tuple(vm for vm in one if vm in other)
