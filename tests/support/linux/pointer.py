"""Builds a small Linux guest that prints the position of each click on its USB tablet.

The kernel of image.py has no USB drivers, so this guest uses the distribution's generic kernel. It
prints `tablet ready`, and then `click X Y` with coordinates from 0 to TABLET_MAX.
"""

from pathlib import Path
from typing import Final

from tests.support.linux.cpio import CpioEntry, character_device, directory, executable
from tests.support.linux.image import LinuxImage, cached_image, find_one, read_module

TABLET_MAX: Final = 0x7FFF

_KERNELS: Final = ("linux-image-amd64",)
# In order of their dependencies.
_MODULES: Final = (
    *("usb-common", "usbcore", "uhci-hcd", "xhci-hcd", "xhci-pci"),
    *("hid", "usbhid", "hid-generic", "evdev"),
)
# An input event has 24 bytes. Its 16-bit words 9 to 11 are the type, the code and the value.
_INIT: Final = b"""\
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do insmod "$module"; done
until name=$(grep -l Tablet /sys/class/input/event*/device/name 2>/dev/null); do sleep 0.2; done
exec 3<"/dev/input/$(echo "$name" | cut -d/ -f5)"
echo "tablet ready"
while true; do
    set -- $(dd bs=24 count=1 <&3 2>/dev/null | od -An -v -tu2)
    case $9:${10}:${11} in
        3:0:*) x=${11} ;;
        3:1:*) y=${11} ;;
        1:272:0) echo "click $x $y" ;;
    esac
done
"""


def build_pointer_guest(cache: Path) -> LinuxImage:
    """Return the guest's image in `cache`, building it on first use."""
    return cached_image(cache, _INIT + repr(_MODULES).encode(), _KERNELS, _initramfs)


def _initramfs(unpacked: Path) -> list[CpioEntry]:
    modules = filter(None, (read_module(unpacked, name) for name in _MODULES))
    return [
        *(directory(path) for path in ("bin", "dev", "modules", "sys")),
        character_device("dev/console", (5, 1)),
        executable("bin/busybox", find_one(unpacked, "busybox", at="*bin").read_bytes()),
        executable("init", _INIT),
        *(executable(f"modules/{number:02}.ko", each) for number, each in enumerate(modules)),
    ]
