"""Memory and CPU hot-plug: the command that grows a running guest, and its limits.

A domain's headroom consists of empty DIMM slots and absent CPUs. Neither uses host memory or CPU
time, and the guest cannot use them until its host has plugged something in.

See docs/design/guests.md#sizes.
"""

from typing import Final

from shared.protocol.action import Action
from shared.xenapi.errors import OperationNotAllowed

# The capability of hosts that execute `GrowDomain`.
HOTPLUG: Final = "memory-hotplug"
# The key in host.cpu_info for the width of the CPU's physical addresses.
ADDRESS_BITS: Final = "address_bits"
MIB: Final = 1 << 20
MEMORY_SLOTS: Final = 16
# Linux ignores a DIMM that does not consist of whole memory blocks.
MEMORY_STEP: Final = 128 * MIB


class GrowDomain(Action, frozen=True, kw_only=True):
    """Hot-plug memory and VCPUs until the running domain has these totals; 0 changes nothing.

    `memory` is in bytes. The balloon is deflated completely.
    """

    memory: int = 0
    vcpus: int = 0


def dimm_size(current: int, wanted: int, *, limit: int, slots_used: int) -> int:
    """Return the size of the DIMM that grows a guest from `current` to `wanted`; 0 if it has that.

    Sizes are in bytes. `limit` is the domain's maximum memory, or 0 if it has no DIMM slots.

    Raises:
        OperationNotAllowed: the domain has no headroom for such a DIMM.
    """
    size = wanted - current
    if size <= 0:
        return 0
    if not limit:
        raise OperationNotAllowed("the guest was started without slots for more memory")
    if wanted > limit:
        raise OperationNotAllowed(f"the running guest can have at most {limit // MIB} MiB")
    if slots_used >= MEMORY_SLOTS:
        raise OperationNotAllowed(f"all {MEMORY_SLOTS} memory slots of the guest are in use")
    if size % MEMORY_STEP:
        aligned = wanted + -size % MEMORY_STEP
        example = f"{aligned} B" if aligned % MIB else f"{aligned // MIB} MiB"
        raise OperationNotAllowed(
            f"a running guest grows in steps of {MEMORY_STEP // MIB} MiB, for example to {example}"
        )
    return size


def assert_vcpus_fit(wanted: int, limit: int) -> None:
    """Raise OperationNotAllowed if a domain with `limit` possible VCPUs cannot have `wanted`."""
    if wanted > limit:
        raise OperationNotAllowed(f"the running guest's VCPU limit is {limit}")
