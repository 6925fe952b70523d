"""The settings of a Windows VM, for the default template, `--os windows` and imports.

See docs/design/storage.md#imports-from-other-hypervisors.
"""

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
