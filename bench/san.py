"""Measures disk I/O, live migrations and HA restarts on a SAN.

Run it with `python -m bench.san`. The hosts and the iSCSI target run under User Mode Linux, where
programs start ten times slower than on a real machine. Only the ratios are meaningful, and they
overstate the cost of each LVM command.
"""

import re
import signal
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.real_hosts import TWIN, time_call, twin_xml
from bench.results import BenchmarkResult, median, median_pair, results_table
from deploy.lab.preflight import lab_unavailable_reason
from host_agent.core.domains.xml import domain_name
from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.network import Network
from tests.support.linux.san import scsi_id
from tests.support.linux.san_pool import (
    DISK_SIZE,
    CheckingGuest,
    SanPool,
    running_san_pool,
    wait_until,
)

IO_ROUNDS: Final = 15
MIGRATION_ROUNDS: Final = 3
IO_GOAL: Final = 0.9
MIGRATION_GOAL: Final = 1.5
CLUSTER_BYTES: Final = 64 << 10
CLUSTERS: Final = 8192
REQUESTS: Final = CLUSTERS // (IO_ROUNDS + 1)
# The distance between requests. It is an odd number of clusters, so no cluster is visited twice.
STRIDE_BYTES: Final = 3163 * CLUSTER_BYTES
# The name, the options of `qemu-img bench`, and whether the goal applies, in the order of a round.
WORKLOADS: Final = (("first writes", "-w", False), ("rewrites", "-w", True), ("reads", "", True))
# Agents open libvirt's default migration ports only for the pool's guests.
TWIN_PORT: Final = 48152
# The lease of an NFS client has its default duration, 90 s.
NFS_SERVER: Final = """\
modprobe nfsd; mkdir -p /srv/vms /var/lib/nfs/v4recovery; touch /etc/exports /var/lib/nfs/etab
mount -t tmpfs vms /srv/vms; mount -t nfsd nfsd /proc/fs/nfsd
exportfs -o rw,no_root_squash,insecure,fsid=0 '*:/srv/vms'
rpc.nfsd --no-nfs-version 3 --grace-time 10 2; rpc.mountd --no-nfs-version 3
"""


def measure_san(data: Path) -> list[BenchmarkResult]:
    """Run all benchmarks of this module. Nothing is measured if the lab is unavailable."""
    if reason := lab_unavailable_reason():
        print(f"the SAN is not measured: {reason}")
        return []
    with running_san_pool(data, packages=("nfs-kernel-server",)) as pool:
        sr = pool.create_sr()
        return [*measure_io(pool, sr), measure_migration(pool, sr), *measure_restart(pool, sr)]


def measure_io(pool: SanPool, sr: str) -> list[BenchmarkResult]:
    """Compare scattered 4 KiB requests on a default disk with those on a raw logical volume.

    QEMU's block layer sends one request at a time, with the cache mode of guests. An emulated guest
    would hide the difference. A paused VM keeps both volumes active, and never uses them.
    """
    host, vm = pool.san.hosts[0], pool.create_guest("io", sr).vm
    size = CLUSTERS * CLUSTER_BYTES
    disks = (pool.add_disk(vm, sr, size), pool.add_disk(vm, sr, size, type="raw"))
    pool.call("VM.start_on", vm, pool.host_ref(host), True, False)
    volumes = [pool.call("VDI.get_location", disk) for disk in disks]
    rates: dict[str, list[tuple[float, float]]] = {name: [] for name, _, _ in WORKLOADS}
    for number in range(IO_ROUNDS):
        offset = number * REQUESTS * STRIDE_BYTES % size
        for name, options, _ in WORKLOADS:
            image, raw = (_request_rate(host, x, f"{options} -o {offset}") for x in volumes)
            rates[name].append((image, raw))
    pool.call("VM.hard_shutdown", vm)
    pairs = (median_pair(rates[name]) for name, _, _ in WORKLOADS)
    return [
        BenchmarkResult(
            name=f"SAN, random 4 KiB {name}",
            value=value,
            unit="requests/s",
            floor_name="raw logical volume",
            floor=baseline,
            goal=IO_GOAL * baseline if has_goal else None,
            is_time=False,
        )
        for (name, _, has_goal), (value, baseline) in zip(WORKLOADS, pairs, strict=True)
    ]


def _request_rate(host: LinuxMachine, volume: str, options: str) -> float:
    """Return the requests per second of `qemu-img bench` on an active volume."""
    image = f"driver={volume.rpartition('.')[2]},file.driver=host_device,file.locking=off"
    output = host.check(
        f"qemu-img bench -t none -d 1 -s 4k -c {REQUESTS} -S {STRIDE_BYTES} {options} "
        f"--image-opts {image},file.filename=$(echo /dev/vmpool-*/{volume})"
    )
    return REQUESTS / float(re.findall(r"completed in ([\d.]+) seconds", output)[0])


def measure_migration(pool: SanPool, sr: str) -> BenchmarkResult:
    """Migrate a VM and its twin alternately. The twin's disk is the second LUN."""
    source, destination = pool.san.hosts
    guest = pool.create_guest("migrating", sr)
    pool.call("VM.start_on", guest.vm, pool.host_ref(source), False, False)
    domain, disk = domain_name(guest.uuid), Path(f"/dev/disk/by-id/scsi-{scsi_id(1)}")
    xml = twin_xml(source.check(f"virsh dumpxml {domain} --migratable"), domain, disk)
    (pool.shared / "twin.xml").write_text(xml.replace(guest.uuid, TWIN))
    source.check(
        f"qemu-img create -f qcow2 {disk} {DISK_SIZE}\n"
        f"virsh define {pool.shared}/twin.xml; virsh start {TWIN}"
    )
    pairs = []
    for _ in range(MIGRATION_ROUNDS):
        guest.wait_until_writing()
        ours = partial(pool.call, "VM.pool_migrate", guest.vm, pool.host_ref(destination), {})
        uris = (
            f"qemu+tcp://{destination.address()}/system tcp://{destination.address()}:{TWIN_PORT}"
        )
        command = f"virsh migrate --live --p2p --persistent --undefinesource {TWIN} {uris}"
        ours_s = time_call(ours)
        guest.wait_until_writing()
        pairs.append((ours_s, time_call(partial(source.check, command))))
        source, destination = destination, source
    source.check(f"virsh destroy {TWIN}; virsh undefine {TWIN}")
    pool.call("VM.hard_shutdown", guest.vm)
    value, baseline = median_pair(pairs)
    return BenchmarkResult(
        name="SAN, live migration",
        value=value,
        unit="s",
        floor_name="virsh migrate",
        floor=baseline,
        goal=MIGRATION_GOAL * baseline,
    )


def measure_restart(pool: SanPool, sr: str) -> list[BenchmarkResult]:
    """Cut the power of the host of a protected VM, first with its disk on the SAN, then on NFS."""
    pool.san.target.check(NFS_SERVER)
    share = {"server": pool.san.target.address(Network.STORAGE_A), "serverpath": "/"}
    first = pool.host_ref(pool.san.hosts[0])
    nfs = pool.call("SR.create", first, share, "0", "nfs", "", "nfs", "user", True, {})
    pool.wait_until_attached(nfs)
    pool.call("pool.enable_ha", [sr], {})
    san_s = _time_restart(pool, pool.create_guest("san", sr, ha_restart_priority="restart"))
    preemption_s = median(pool.preemption_times())
    pool.boot(pool.san.hosts[0])
    wait_until(lambda: pool.is_live(pool.san.hosts[0]), "the host is back")
    for each in (sr, nfs):
        pool.wait_until_attached(each)
    pool.call("host.enable", first)
    nfs_s = _time_restart(pool, pool.create_guest("nfs", nfs, ha_restart_priority="restart"))
    return [
        BenchmarkResult(
            name=f"SAN, protected VM restarts, HA timeout {TIMEOUT_S_DEFAULT} s",
            value=san_s,
            unit="s",
            floor_name="on NFS",
            floor=nfs_s,
        ),
        BenchmarkResult(
            name="SAN, preemption of the key",
            value=preemption_s,
            unit="s",
            floor_name="the whole restart",
            floor=san_s,
        ),
    ]


def _time_restart(pool: SanPool, guest: CheckingGuest) -> float:
    """Return the seconds from a power failure of the first host until the guest writes again."""
    host = pool.san.hosts[0]
    pool.call("VM.start_on", guest.vm, pool.host_ref(host), False, False)
    guest.wait_until_writing()
    host.power_off()
    seconds = time_call(guest.wait_until_writing)
    pool.call("VM.set_ha_restart_priority", guest.vm, "")
    pool.call("VM.hard_shutdown", guest.vm)
    return seconds


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the machines on SIGTERM.
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(results_table(measure_san(Path(temporary))))
