"""The broken dependencies of a simulated host, which its simulated ports consult."""

import asyncio
from collections.abc import Callable, Collection
from enum import StrEnum

from shared.hardware.host_conditions import Failure


class Component(StrEnum):
    """A dependency of a simulated host's guests that can be broken separately."""

    # libvirtd.
    HYPERVISOR = "hypervisor"
    # The things that libvirtd needs only for a start: virtlogd, virtlockd, QEMU and KVM.
    EMULATOR = "emulator"
    STORAGE = "storage"
    BRIDGE = "bridge"
    UPLINK = "uplink"
    FRAME_FILTER = "frame-filter"
    MEMORY = "memory"
    PROCESSES = "processes"
    SYSTEM_DISK = "system-disk"


class Impairments:
    """The active faults of one host's components, which may overlap."""

    def __init__(self) -> None:
        self.active: list[tuple[Component, Failure, asyncio.Event]] = []

    def begin(self, component: Component, failure: Failure) -> Callable[[], None]:
        """Break a component, and return the function that repairs it."""
        entry = component, failure, asyncio.Event()
        self.active.append(entry)

        def end() -> None:
            self.active.remove(entry)
            entry[2].set()

        return end

    def has(self, component: Component, *failures: Failure) -> bool:
        """Return whether the component has one of these failures now."""
        return any(x is component and failure in failures for x, failure, _ in self.active)

    async def wait(self, components: Collection[Component]) -> None:
        """Return once none of these components hangs."""
        while ends := [end for x, y, end in self.active if x in components and y is Failure.HANGS]:
            await ends[0].wait()
