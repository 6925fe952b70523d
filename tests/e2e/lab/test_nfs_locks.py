"""Image locks with real hosts and QEMU guests: in a shared directory, and on a real NFS server.

If this machine's kernel cannot serve NFS, test_other_kernel.py runs the NFS tests under User Mode
Linux. There libvirt needs half a minute to start QEMU, so only the test with the shared directory
can limit the time until the VMs run. The NFS test limits the time in which a VM is down although no
start is in progress.
"""

import re
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
import XenAPI

from deploy.lab.hosts import Lab, LabHost
from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.lease.watchdog_guests import is_frozen
from shared.settings.ha_timeout import RECONNECT_MARGIN_S, TIMEOUT_S_DEFAULT
from tests.support.http import short_directory
from tests.support.lab.networks import own_network
from tests.support.nfs import needs_nfs_server, running_nfs_server
from tests.support.pool import RunningPool, until
from tests.support.vms import halted_vm

pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]

# The default of the Linux NFS server.
LEASE_S: Final = 90
RESTART_TIMEOUT_S: Final = 10.0
# cli; again: hlt; jmp again
HALT: Final = bytes.fromhex("faf4ebfd")
# xor ax,ax; mov ds,ax; again: mov si,0x7c20; mov ax,0x4300; mov dl,0x80; int 0x13; sti; hlt; jmp
# again
WRITE_AT_EVERY_TICK: Final = bytes.fromhex("31c08ed8be207cb80043b280cd13fbf4ebf2")
# The BIOS writes one sector from 1000:0000 to sector 64.
PACKET: Final = struct.pack("<BBHHHQ", 16, 0, 1, 0, 0x1000, 64)


@dataclass(frozen=True, kw_only=True)
class LabPool:
    """A pool of two hosts with a shared SR, whose images are below `images` on this machine."""

    api: Any
    services: RunningPool
    lab: Lab
    sr: str
    images: Path

    def host_ref(self, host: LabHost) -> str:
        return str(self.api.host.get_by_name_label(host.name)[0])

    def start_vm(self, name: str, program: bytes) -> str:
        """Create a VM whose disk has this program in its boot sector, and start it on the first host."""
        vm = halted_vm(self.api, name)
        disk = {"name_label": name, "SR": self.sr, "virtual_size": str(16 << 20), "type": "user"}
        vdi = self.api.VDI.create(
            disk | {"sharable": False, "read_only": False, "other_config": {}}
        )
        drive = {"VM": vm, "VDI": vdi, "userdevice": "0", "mode": "RW", "type": "Disk"}
        quality = {"qos_algorithm_type": "", "qos_algorithm_params": {}, "other_config": {}}
        self.api.VBD.create(drive | quality | {"bootable": True, "empty": False})
        sector = self.lab.shared / "boot-sector"
        sector.write_bytes((program.ljust(0x20, b"\0") + PACKET).ljust(510, b"\0") + b"\x55\xaa")
        (image,) = self.images.rglob(self.api.VDI.get_location(vdi))
        subprocess.run(["qemu-io", "-c", f"write -q -s {sector} 0 512", image], check=True)
        self.api.VM.start_on(vm, self.host_ref(self.lab.hosts[0]), False, False)
        return vm

    def image_name_of(self, vm: str) -> str:
        (vbd,) = self.api.VM.get_VBDs(vm)
        return str(self.api.VDI.get_location(self.api.VBD.get_VDI(vbd)))

    def alerts_of(self, vm: str) -> str:
        uuid = self.api.VM.get_uuid(vm)
        alerts = self.api.message.get_all_records().values()
        return "\n".join(alert["body"] for alert in alerts if alert["obj_uuid"] == uuid)

    def has_storage_condition(self, host: LabHost) -> bool:
        conditions = self.api.host.get_conditions(self.host_ref(host)).values()
        return any(x["dependency"] == "storage" for x in conditions)

    def lose_first_host(self) -> dict[str, str]:
        """Start a protected and a best-effort VM, then disconnect and freeze their host. Return the VMs by priority."""
        self.api.pool.enable_ha([], {})
        vms = {priority: self.start_vm(priority, HALT) for priority in ("restart", "best-effort")}
        for priority, vm in vms.items():
            self.api.VM.set_ha_restart_priority(vm, priority)
        self.lab.partition_host(self.lab.hosts[0])
        self.lab.freeze_host(self.lab.hosts[0])
        return vms

    def declare_first_host_dead(self) -> None:
        def is_accepted() -> bool:
            with suppress(XenAPI.Failure):
                self.api.host.declare_dead(self.host_ref(self.lab.hosts[0]))
                return True
            return False

        until(is_accepted, what="the host is declared dead")

    def are_locked(self, vms: dict[str, str]) -> bool:
        reasons = self.api.pool.ha_get_pending_restarts()
        return all("release the lock" in reasons.get(vm, "") for vm in vms.values())

    def time_restarts(self, vms: dict[str, str], released_at: float) -> tuple[float, float]:
        """Wait until all VMs run. Return the seconds since the release: those without a start in progress, and all."""
        idle_s, polled_at, previous = 0.0, released_at, ""

        def poll() -> bool:
            nonlocal idle_s, polled_at, previous
            records = [self.api.VM.get_record(vm) for vm in vms.values()]
            states = [(x["power_state"], *x["current_operations"].values()) for x in records]
            now = time.monotonic()
            if not any(record["current_operations"] for record in records):
                idle_s += max(0.0, now - polled_at)
            polled_at = max(now, released_at)
            status = f"{states} {[*self.api.pool.ha_get_pending_restarts().values()]}"
            if status != previous:
                print(f"{now - released_at:+.1f} s: {status}")  # noqa: T201 - the timeline of the test
            previous = status
            survivor = self.host_ref(self.lab.hosts[1])
            return all(record["resident_on"] == survivor for record in records)

        until(poll, what="all VMs run on the second host")
        return idle_s, time.monotonic() - released_at


@contextmanager
def lab_pool(*, has_nfs: bool) -> Iterator[LabPool]:
    with short_directory() as folder, ExitStack() as stack:
        name = own_network("locks").name
        pool = RunningPool(folder / "pool", hosts=2, hypervisor="lab", name=name)
        stack.callback(pool.kill_all)
        pool.start()
        lab = Lab.open(pool.data / "lab")
        images = lab.shared / "images"
        if has_nfs:
            stack.enter_context(
                running_nfs_server(images, str(lab.network.subnet), lease_s=LEASE_S)
            )
            place = {"server": str(lab.network.gateway), "serverpath": "/"}
        else:
            images.mkdir()
            place = {"location": str(images)}
        # In reverse order. A process that has a file open on the share cannot end without the
        # server.
        stack.callback(lab.down)
        stack.callback(pool.kill_all)
        stack.callback(lab.heal_host, lab.hosts[0])
        api = stack.enter_context(pool.session())
        sr = api.SR.create(api.host.get_all()[0], place, "0", "vms", "", "nfs", "user", True, {})
        until(
            lambda: sum(map(api.PBD.get_currently_attached, api.SR.get_PBDs(sr))) == 2,
            what="both hosts have plugged the SR",
        )
        yield LabPool(api=api, services=pool, lab=lab, sr=sr, images=images)


@pytest.fixture(scope="module")
def nfs_pool() -> Iterator[LabPool]:
    with lab_pool(has_nfs=True) as pool:
        yield pool


def client_folder(host: LabHost) -> Path:
    """Return the directory in which the NFS server describes this client."""
    clients = Path("/proc/fs/nfsd/clients").iterdir()
    return next(x for x in clients if f'"{host.address}:' in (x / "info").read_text())


@contextmanager
def dropped_nfs_responses(host: LabHost) -> Iterator[None]:
    rule = ["to", host.address, "ipproto", "tcp", "sport", "2049", "blackhole"]
    subprocess.run(["ip", "rule", "add", *rule], check=True)
    try:
        yield
    finally:
        subprocess.run(["ip", "rule", "delete", *rule], check=True)


def is_qemu(pid: int) -> bool:
    with suppress(OSError):
        return b"\0-name\0guest=" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


def lease_end(host: LabHost) -> float:
    """Return the earliest time at which the server can release the locks of a disconnected client."""
    now = time.monotonic()
    info = (client_folder(host) / "info").read_text()
    (age_s,) = re.findall(r"seconds from last renew: (\d+)", info)
    return now - int(age_s) - 1 + LEASE_S


def test_vms_run_soon_after_frozen_guests_release_their_locks() -> None:
    with lab_pool(has_nfs=False) as pool:
        vms = pool.lose_first_host()
        pool.declare_first_host_dead()
        until(partial(pool.are_locked, vms), what="all VMs wait for their locks")

        released_at = time.monotonic()
        pool.lab.kill_host(pool.lab.hosts[0])
        _, ran_s = pool.time_restarts(vms, released_at)
        assert ran_s < RESTART_TIMEOUT_S


@needs_nfs_server
def test_a_guest_whose_nfs_locks_were_revoked_is_restarted(nfs_pool: LabPool) -> None:
    vm = nfs_pool.start_vm("writer", WRITE_AT_EVERY_TICK)

    (client_folder(nfs_pool.lab.hosts[0]) / "ctl").write_text("expire\n")
    until(lambda: "was restarted" in nfs_pool.alerts_of(vm), what="the guest is restarted")

    assert "revoked its disk locks" in nfs_pool.alerts_of(vm)
    (image,) = nfs_pool.images.rglob("*.qcow2")
    written_at = image.stat().st_mtime_ns
    until(lambda: image.stat().st_mtime_ns > written_at, what="the new guest writes")
    nfs_pool.api.VM.hard_shutdown(vm)


@needs_nfs_server
def test_a_guest_resumes_after_an_outage_longer_than_the_nfs_lease(nfs_pool: LabPool) -> None:
    """No host has a lease, and the first one reaches neither its peer nor the NFS server."""
    api, lab = nfs_pool.api, nfs_pool.lab
    first, second = lab.hosts
    api.pool.enable_ha([], {})
    vm = nfs_pool.start_vm("survivor", WRITE_AT_EVERY_TICK)
    api.VM.set_ha_restart_priority(vm, "restart")
    (image,) = nfs_pool.images.rglob(nfs_pool.image_name_of(vm))
    created_at = image.stat().st_mtime_ns
    until(lambda: image.stat().st_mtime_ns > created_at, what="the guest writes")
    (qemu,) = (pid for pid in lab.processes_on(first) if is_qemu(pid))

    lab.freeze_host(second)
    lab.partition_host(first)
    # Fixed delay: the duration of the fault.
    time.sleep(LEASE_S + 30)
    assert is_frozen(qemu)
    lab.heal_host(first)
    lab.thaw_host(second)

    until(lambda: not is_frozen(qemu), what="the guest is thawed")
    for _ in range(3):
        written_at = image.stat().st_mtime_ns
        until(lambda: image.stat().st_mtime_ns > written_at, what="the guest writes")  # noqa: B023
    metrics = api.host.get_metrics(nfs_pool.host_ref(second))
    until(lambda: api.host_metrics.get_live(metrics), what="the second host is live again")
    until(lambda: not any(map(nfs_pool.has_storage_condition, lab.hosts)), what="the SR responds")
    assert is_qemu(qemu), "the guest was restarted"
    assert api.event.get_log({"type": "HostDeclaredDead"}) == []
    api.VM.hard_shutdown(vm)
    api.pool.disable_ha()


@needs_nfs_server
def test_a_guest_survives_a_restart_of_its_agent_during_an_nfs_outage(nfs_pool: LabPool) -> None:
    api, services, host = nfs_pool.api, nfs_pool.services, nfs_pool.lab.hosts[0]
    api.pool.enable_ha([], {})
    vm = nfs_pool.start_vm("stalled", WRITE_AT_EVERY_TICK)
    api.VM.set_ha_restart_priority(vm, "restart")
    (image,) = nfs_pool.images.rglob(nfs_pool.image_name_of(vm))
    (qemu,) = (pid for pid in nfs_pool.lab.processes_on(host) if is_qemu(pid))
    is_reported = partial(nfs_pool.has_storage_condition, host)

    with dropped_nfs_responses(host):
        until(is_reported, what="the host reports the outage")
        agent = services.pids[host.name]
        services.kill(host.name, signal.SIGTERM)
        until(lambda: services.pids.get(host.name, agent) != agent, what="a new agent runs")
        # Fixed delay: the rest of the outage.
        time.sleep(TIMEOUT_S_DEFAULT + 2 * RECONNECT_MARGIN_S)
        assert is_reported()
        assert not is_frozen(qemu)
        written_at = image.stat().st_mtime_ns

    until(lambda: image.stat().st_mtime_ns > written_at, what="the guest writes")
    until(lambda: not is_reported(), what="the condition ends")
    assert is_qemu(qemu), "the guest was restarted"
    assert api.event.get_log({"type": "HostDeclaredDead"}) == []
    api.VM.hard_shutdown(vm)
    api.pool.disable_ha()


@needs_nfs_server
def test_vms_start_soon_after_the_nfs_server_releases_a_dead_hosts_locks(nfs_pool: LabPool) -> None:
    vms = nfs_pool.lose_first_host()
    released_at = lease_end(nfs_pool.lab.hosts[0])
    # A start is either refused or, if the dead host has a delegation for the image, blocked until
    # the release.
    nfs_pool.declare_first_host_dead()

    idle_s, ran_s = nfs_pool.time_restarts(vms, released_at)
    assert idle_s < RESTART_TIMEOUT_S
    assert ran_s > 0, "a VM ran while the dead host still had its lock"
