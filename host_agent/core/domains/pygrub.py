"""Boots a paravirtual guest with a GRUB image instead of Xen's pygrub.

Problem: such a guest has a GRUB configuration on its disk, but often no boot code. pygrub reads
that file system on the host, as root.

Mechanism: QEMU starts GRUB as the guest's kernel, and GRUB reads the configuration. The VM's
arguments reach GRUB as a script in the last SMBIOS OEM string, which shell/qemu/pygrub.conf runs.

Safety: the script and the file system are interpreted only inside the guest.

The agent builds the image from `grub-pc-bin`. Its configuration replaces the `linux` command to
append arguments. It reads only the boot disk, loads no modules from it, and returns to the BIOS
after a failure. It writes nothing, so `grub-reboot` has no effect, and the kernel must also run on
a PC. The capability `pygrub` is required for a migration or a resume, but only preferred for a
start, since many such disks have boot code. Other boot loaders and unknown arguments are ignored.
`doctor` reports hosts without the image.

See docs/design/guests.md#foreign-guests.
"""

import re
import shlex
from typing import Final
from xml.etree.ElementTree import Element, SubElement

from shared.protocol.messages import DomainConfig
from shared.xenapi.virtual_hardware import is_pygrub

# Saved and migrating guests name this path: do not change it. AppArmor's helper refuses kernels
# in /usr, and QEMU's user cannot enter the agent's directory.
GRUB_IMAGE: Final = "/var/lib/libvirt/boot/vmpool-pygrub.img"
_OPTIONS: Final = ("entry", "kernel", "ramdisk", "args")
_OPTION: Final = re.compile(rf"--({'|'.join(_OPTIONS)})(=(.*))?", re.DOTALL)


def wants_grub(config: DomainConfig) -> bool:
    """Return whether GRUB should boot the guest. A kernel wins, and the image needs a BIOS."""
    return is_pygrub(config.bootloader) and not config.kernel and config.uefi is None


def add_grub(domain: Element, config: DomainConfig, image: str, *, first_disk: int) -> None:
    """Make the GRUB `image` the domain's kernel, and add the VM's arguments to its SMBIOS tables.

    `first_disk` is the index of the disk that precedes the others in the BIOS's boot order.
    """
    (os,) = domain.findall("os")
    SubElement(os, "kernel").text = image
    if (tables := domain.find("sysinfo")) is None:
        SubElement(os, "smbios", mode="sysinfo")
        tables = SubElement(domain, "sysinfo", type="smbios")
    target = domain.find("devices/disk[@device='disk']/target")
    is_virtio = target is None or target.get("bus") == "virtio"
    # GRUB numbers the disks in boot order, and must read the first bootable or else the first disk.
    wanted = min(config.boot_disks, default=0)
    number = 0 if wanted == first_disk else wanted + (wanted < first_disk)
    disks = f"pv_disk=hd{number}; pv_device=/dev/{'vd' if is_virtio else 'sd'}; "
    SubElement(SubElement(tables, "oemStrings"), "entry").text = disks + _settings_script(config)


def has_grub(domain: Element) -> bool:
    """Return whether the GRUB image is the domain's kernel."""
    return domain.findtext("os/kernel", "").endswith(GRUB_IMAGE[GRUB_IMAGE.rindex("/") :])


def _settings_script(config: DomainConfig) -> str:
    """Return the GRUB script for `PV_bootloader_args` and `PV_args`.

    As in XenServer, the kernel gets the arguments of its entry, then `--args`, then `PV_args`.
    """
    options = _parse_options(_split(config.bootloader_args))
    words = (*_split(options.pop("args", "")), *_split(config.kernel_args))
    variables = "".join(f"pv_{name}={_quote(value)}; " for name, value in options.items())
    return f'{variables}function pv_linux {{ pv_load "$@" {" ".join(map(_quote, words))}; }}'


def _parse_options(words: list[str]) -> dict[str, str]:
    """Return the values of pygrub's options in _OPTIONS. Other words are ignored."""
    options = {}
    for word, following in zip(words, [*words[1:], ""], strict=False):
        if found := _OPTION.fullmatch(word):
            options[found[1]] = found[3] if found[2] else following
    return options


def _split(arguments: str) -> list[str]:
    """Split at white space outside quotes, or at all white space if a quote is not closed."""
    lexer = shlex.shlex(arguments, posix=True)
    lexer.whitespace_split, lexer.commenters, lexer.escape = True, "", ""
    try:
        return list(lexer)
    except ValueError:
        return arguments.split()


def _quote(word: str) -> str:
    return "'" + word.replace("'", "'\\''") + "'"
