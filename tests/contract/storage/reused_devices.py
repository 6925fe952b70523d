"""Gives a real guest block devices that it has used before. See test_device_nodes.py."""

import subprocess
import sys
from uuid import uuid4

import libvirt

from host_agent.core.domains.xml import DomainEmulation, disk_xml, domain_name
from host_agent.shell.libvirt.devices import change_device
from host_agent.shell.libvirt.disk_copy_jobs import begin_copies, begin_mirror, mirror_progress
from host_agent.shell.libvirt.image_chains import use_mirror, use_overlays
from shared.protocol.devices import AttachDisk
from shared.protocol.storage import DiskConfig
from tests.support.pool import until

QEMU = DomainEmulation(driver="qemu")


def new_disk(device: str, source: str, *options: str, read_only: bool = False) -> DiskConfig:
    subprocess.run(["qemu-img", "create", "-qf", "qcow2", *options, source, "1M"], check=True)
    return DiskConfig(device=device, source=source, format="qcow2", read_only=read_only)


def main(system: str, seed: str, *reused: str) -> None:
    uuid = str(uuid4())
    disks = (new_disk("vda", system), new_disk("vdb", seed, read_only=True))
    domain = libvirt.open("qemu:///system").createXML(
        f"<domain type='qemu'><name>{domain_name(uuid)}</name><uuid>{uuid}</uuid>"
        "<memory unit='MiB'>32</memory><os><type>hvm</type></os><features><acpi/></features>"
        f"<devices>{''.join(disk_xml(x, QEMU) for x in disks)}</devices></domain>",
        libvirt.VIR_DOMAIN_START_PAUSED,
    )

    def move(disk: DiskConfig) -> None:
        begin_mirror(domain, disk)
        until(lambda: mirror_progress(domain, disk) == 1, what="the mirror is in sync")
        use_mirror(domain, disk)

    # The read-only disk leaves a use count on each device that it passes through.
    for source in (*reused, seed):
        move(new_disk("vdb", source, read_only=True))

    mirror, overlay, attached, copy = reused
    move(new_disk("vda", mirror))
    use_overlays(domain, (new_disk("vda", overlay, "-uF", "qcow2", "-b", mirror),), None)
    change_device(domain, AttachDisk(disk=new_disk("vdc", attached)), QEMU)
    begin_copies(domain, (new_disk("vda", copy),))


if __name__ == "__main__":
    main(*sys.argv[1:])
