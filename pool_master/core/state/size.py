"""A requested size of a VM."""

from typing import Final

from msgspec import Struct


class VmSize(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The memory (bytes) and the number of VCPUs that a VM should get; 0 leaves a value unchanged."""

    memory: int = 0
    vcpus: int = 0

    def __bool__(self) -> bool:
        """Return whether the size changes anything."""
        return bool(self.memory or self.vcpus)


SAME_SIZE: Final = VmSize()
