"""Adoption of a KVM guest that the system's libvirt runs."""

from tests.support.servers.guests import MARK, Guest, destroy, lab_kernel, unique_name
from tests.support.servers.pool import ServerPool

DOMAIN = """\
<domain type='kvm'><name>{name}</name><memory unit='MiB'>96</memory>
<os><type machine='pc'>hvm</type><kernel>{kernel}</kernel><cmdline>vmpool.mark={mark}</cmdline></os>
<features><acpi/><apic/></features><devices>
<disk type='file'><driver type='qcow2'/><source file='{disk}'/><target dev='vda'/></disk>
<interface type='bridge'><source bridge='br0'/><model type='virtio'/></interface>
<serial type='pty'><log file='/var/log/libvirt/qemu/{name}.serial'/></serial></devices></domain>
"""


def test_an_adopted_guest_keeps_running_and_restarts_with_its_disk(pool: ServerPool) -> None:
    server, name = pool.servers[1], unique_name("foreign")
    disk = f"/var/lib/libvirt/images/{name}.qcow2"
    domain = DOMAIN.format(name=name, kernel=lab_kernel(pool), mark=MARK, disk=disk)
    server.run(
        f"qemu-img create -f qcow2 {disk} 16M; virsh 'define /dev/stdin; start {name}'; "
        f"until grep -q tick /var/log/libvirt/qemu/{name}.serial; do sleep 1; done",
        stdin=domain.encode(),
    )
    process = server.run(f"cat /run/libvirt/qemu/{name}.pid")

    pool.vmpool("host", "adopt", server.name, f"--vm={name}")

    guest = Guest(pool, name)
    assert guest.host == server.name
    server.run(f"kill -0 {process}")
    guest.call("hard_shutdown")
    guest.command("start")
    assert guest.tick_found_on_disk() >= 1
    destroy(guest)
