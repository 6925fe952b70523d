"""Operations on a running KVM guest that AppArmor confines. The tests share one guest."""

import subprocess
from collections.abc import Iterator

import pytest

from host_agent.core.domains.xml import domain_name
from tests.support.installer import installer_iso
from tests.support.servers.guests import Guest, lab_guest, temporary_guest, unique_name
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from vmpool.validation.guest import vif_record


@pytest.fixture(scope="module")
def guest(module_pool: ServerPool) -> Iterator[Guest]:
    module_pool.up()
    with temporary_guest(module_pool, *lab_guest(module_pool), "--network=none") as guest:
        drive = (f"vm-uuid={guest.uuid}", "device=3", "type=CD", "mode=RO")
        module_pool.vmpool("vbd-create", *drive)
        guest.start("s1")
        yield guest


def ask_qemu(pool: ServerPool, guest: Guest, command: str) -> str:
    virsh = f"virsh qemu-monitor-command {domain_name(guest.uuid)} --hmp"
    return pool.servers[0].run(f"{virsh} {command}")


def test_a_guest_runs_under_kvm_and_apparmor(pool: ServerPool, guest: Guest) -> None:
    pid = f"$(cat /run/libvirt/qemu/{domain_name(guest.uuid)}.pid)"
    profile = pool.servers[0].run(f"cat /proc/{pid}/attr/current")
    assert profile.strip() == f"libvirt-{guest.uuid} (enforce)"
    assert "kvm support: enabled" in ask_qemu(pool, guest, "info kvm")


def test_the_serial_console_is_interactive(pool: ServerPool, guest: Guest) -> None:
    argv = ["timeout", str(OPERATION_TIMEOUT_S), *pool.cli(), "vm", "console", guest.name]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as console:
        assert console.stdin is not None
        assert console.stdout is not None
        assert any(b"tick" in line for line in console.stdout)
        console.stdin.write(b"typed\n")
        console.stdin.flush()
        assert any(b"typed" in line for line in console.stdout)
        console.communicate(b"\x1d")
    assert console.returncode == 0


def test_a_disk_is_plugged_and_unplugged(pool: ServerPool, guest: Guest) -> None:
    name = unique_name("disk")
    guest.command("add-disk", "8MiB", f"--name={name}")
    guest.wait_for_output("disk vdb holds: nothing")
    guest.command("destroy-disk", name, "--yes")
    guest.next_tick("blocks=vda ")
    assert pool.call("VDI.get_by_name_label", name) == []


def test_a_first_nic_is_plugged(pool: ServerPool, guest: Guest) -> None:
    guest.next_tick("nics=-")
    (pif, *_) = pool.call("PIF.get_all_records").values()
    pool.call("VIF.plug", pool.call("VIF.create", vif_record(guest.ref, pif["network"], 0)))
    guest.next_tick("nics=eth0")


@pytest.mark.usefixtures("pool")
def test_a_cpu_is_plugged(guest: Guest) -> None:
    guest.next_tick("cpus=1")
    guest.command("vcpus", "2")
    guest.next_tick("cpus=2")


def test_a_cd_is_changed(pool: ServerPool, guest: Guest) -> None:
    names = [f"{unique_name('cd')}.iso" for _ in range(2)]
    for name in names:
        (pool.share / "iso" / name).write_bytes(installer_iso())
    pool.call("SR.scan", *pool.call("SR.get_by_name_label", "ISO library"))
    for name in names:
        pool.vmpool("vm-cd-insert", f"uuid={guest.uuid}", f"cd-name={name}")
        assert name in ask_qemu(pool, guest, "info block")
        pool.vmpool("vm-cd-eject", f"uuid={guest.uuid}")
    assert ".iso" not in ask_qemu(pool, guest, "info block")
