"""Video memory, which a host allocates in addition to the guest's memory (I8)."""

from collections.abc import Mapping
from typing import Final

from pool_master.core.state.vm import Vm
from shared.hardware.hardware_allow_list import video_bytes
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.virtual_hardware import VIDEORAM_MIB

# The memory of the default adapter, which is part of every VM's overhead.
DEFAULT_VIDEO_MIB: Final = 16


def extra_video_memory(platform: Mapping[str, str]) -> int:
    """Return the video memory that a VM has beyond that of the default adapter (bytes)."""
    hardware = platform.get(HARDWARE)
    size = video_bytes(hardware) if hardware else None
    if size is None:
        mib = platform.get("videoram")
        size = int(mib) << 20 if mib and mib in VIDEORAM_MIB else 0
    return max(0, size - (DEFAULT_VIDEO_MIB << 20))


def assert_video_memory_unchanged(vm: Vm, platform: Mapping[str, str]) -> None:
    """Refuse a `platform` with another amount of counted video memory for a VM that is in use.

    Raises:
        OperationNotAllowed: the host would have a different amount than the pool counts.
    """
    if extra_video_memory(platform) != extra_video_memory(vm.config.platform):
        raise OperationNotAllowed(
            f"the video memory of {vm.config.name_label} cannot change, because its host reserves"
            f" any amount above {DEFAULT_VIDEO_MIB} MiB: shut the VM down first"
        )
