"""Domain definitions with the hardware that Debian's virt-install and virt-manager choose."""

from pathlib import Path
from typing import Final, NamedTuple

_Q35: Final = (
    "<controller type='usb' model='qemu-xhci' ports='15'/>"
    "<controller type='pci' model='pcie-root'/>"
    + 14
    * "<controller type='pci' model='pcie-root-port'/>"
)
_SPICE: Final = """<graphics type='spice' autoport='yes'><image compression='off'/></graphics>
  <channel type='spicevmc'><target type='virtio' name='com.redhat.spice.0'/></channel>
  <sound model='ich9'/><video><model type='qxl'/></video><input type='tablet' bus='usb'/>"""
_VNC: Final = "<graphics type='vnc'/><video><model type='vga'/></video>"
_LINUX: Final = """<rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
  <channel type='unix'><source mode='bind'/><target type='virtio' name='org.qemu.guest_agent.0'/>
  </channel>"""


class Hardware(NamedTuple):
    """A domain's hardware. Drives are given as NAME:BUS."""

    machine: str
    disks: tuple[str, ...]
    cd_drive: str
    devices: str
    firmware: str = ""


def _tpm(model: str) -> str:
    return f"<tpm model='{model}'><backend type='emulator' version='2.0'/></tpm>"


WINDOWS_11: Final = Hardware(
    "q35", ("sda:sata",), "sdb:sata", _Q35 + _SPICE + _tpm("tpm-crb"), "efi"
)
UNKNOWN_OS: Final = Hardware("pc", ("hda:ide", "hdc:ide"), "hdb:ide", _VNC)
# Without a display, and with a disk on each bus that virt-manager offers for Q35.
HEADLESS_LINUX: Final = Hardware(
    "q35",
    ("vdb:virtio", "sda:scsi", "sdb:sata", "sdc:usb"),
    "sdd:scsi",
    f"{_Q35}{_LINUX}<controller type='scsi' model='virtio-scsi'/>{_tpm('tpm-tis')}",
)


def define(name: str, hardware: Hardware, directory: Path, *, devices: str = "") -> str:
    """Create empty disks in `directory`, and return the domain's XML with further `devices`."""
    drives = ""
    for device, bus in (disk.split(":") for disk in hardware.disks):
        (file := directory / f"{name}-{device}.raw").write_bytes(bytes(1 << 20))
        drives += f"""<disk type='file'><driver type='raw' cache='none'/><source file='{file}'/>
          <target dev='{device}' bus='{bus}'/></disk>"""
    device, bus = hardware.cd_drive.split(":")
    drives += f"<disk type='file' device='cdrom'><target dev='{device}' bus='{bus}'/></disk>"
    firmware = f" firmware='{hardware.firmware}'" if hardware.firmware else ""
    return f"""<domain type='qemu'><name>{name}</name><memory unit='MiB'>128</memory>
      <os{firmware}><type arch='x86_64' machine='{hardware.machine}'>hvm</type><boot dev='hd'/></os>
      <features><acpi/><apic/></features><clock offset='localtime'/>
      <pm><suspend-to-mem enabled='no'/><suspend-to-disk enabled='no'/></pm>
      <devices>{drives}{hardware.devices}<console type='pty'/>{devices}</devices></domain>"""
