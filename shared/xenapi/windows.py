"""The settings of a Windows VM, for the default template, `--os windows` and imports.

See docs/design/storage.md#imports-from-other-hypervisors.
"""

from collections.abc import Mapping
from typing import Final

# Entries of VM.platform: the devices for which Windows has built-in drivers.
EMULATED_HARDWARE: Final = {"disk_type": "sata", "nic_type": "e1000"}
# Every Windows VM also has Hyper-V enlightenments, and an RTC in local time unless it has an offset.
WINDOWS_PLATFORM: Final = EMULATED_HARDWARE | {"viridian": "true", "localtime": "true"}

# The requirements of Windows 11 apply only to a new installation, which also gets UEFI.
NEW_WINDOWS_PLATFORM: Final = {"secureboot": "true", "vtpm": "true"} | WINDOWS_PLATFORM
WINDOWS_MEMORY_BYTES: Final = 4 << 30
WINDOWS_VCPUS: Final = 2
WINDOWS_DISK_BYTES: Final = 64 << 30

_VSS_COMMAND: Final = (
    r'reg add "HKLM\SYSTEM\CurrentControlSet\Services\QEMU Guest Agent VSS Provider"'
    " /v VssOption /t REG_DWORD /d 5 /f"
)


def is_windows_guest(platform: Mapping[str, str], os_version: Mapping[str, str]) -> bool:
    """Return whether a VM's guest agent reports Windows, or without a report, its settings do."""
    if distro := os_version.get("distro"):
        return distro == "mswindows"
    return platform.get("viridian", "").lower() in {"true", "1"}


def vss_advice(names: str) -> str:
    """Return the step that Windows VMs with these names need before their first backup."""
    return (
        f"Set VssOption in {names}. Windows otherwise counts each backup as a full one, which breaks"
        " backup chains inside the guest, such as SQL Server's. Run this there as an administrator:"
        f" {_VSS_COMMAND}"
    )
