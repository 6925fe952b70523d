"""Directory SRs on a real ZFS mirror, set up as in docs/how-to/storage.md#zfs.

The tests share the ZFS pools on s1.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from shared.xenapi.validation import Outcome, Report
from tests.support.pool import until
from tests.support.servers.guests import (
    POLL_INTERVAL_S,
    SMALL,
    Guest,
    lab_kernel,
    temporary_guest,
)
from tests.support.servers.images import zfs_archive
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from vmpool.client.errors import ApiError

MIB: Final = 1 << 20
VALIDATION_TIMEOUT_S: Final = 2_400.0
CREATE_MIRROR: Final = """
modprobe zfs
systemctl daemon-reload
systemctl start zfs-zed
printf ',2G\\n,2G\\n' | sfdisk --quiet /dev/vdb
udevadm settle
zpool create -o ashift=12 tank mirror /dev/vdb1 /dev/vdb2
zfs create -o recordsize=64K tank/vms
zfs create -o recordsize=64K -o quota=100M tank/small
zfs create -o recordsize=1M -o compression=off -o checksum=off tank/other
sync
"""
# A write fails as soon as the pending writes might fill the pool, so one attempt is not enough.
FILL: Final = """
until [ "$(zfs list -Hp -o available tank)" = 0 ]; do
    dd if=/dev/zero of=/tank/other/filler bs=1M oflag=append conv=notrunc 2>/dev/null || true
    zpool sync tank
done
"""
RELEASE_SPACE: Final = "zfs set refreservation=none tank/other; rm -f /tank/other/*; zpool sync"
# The spare disk has no serial number. Each host of this driver has one disk, which has one.
CREATE_DEGRADED_MIRROR: Final = """
modprobe scsi_debug add_host=2 per_host_store=1 dev_size_mb=128 ndelay=1000
until [ -b /dev/sda ] && [ -b /dev/sdb ]; do sleep 1; done
udevadm settle
zpool create -o ashift=12 scsi mirror /dev/disk/by-id/wwn-*
zfs create scsi/vms
zpool offline -f scsi $(basename $(find /dev/disk/by-id -name 'wwn-*' -lname '*/sdb'))
"""
SERIAL_NUMBERS: Final = "for x in sda sdb; do tail -c +5 /sys/block/$x/device/vpd_pg80; echo; done"
ARC_SIZE: Final = "sed -n 's/^size .* //p' /proc/spl/kstat/zfs/arcstats"


@pytest.fixture(scope="module", autouse=True)
def mirror(module_pool: ServerPool) -> Iterator[None]:
    """The ZFS pool `tank` on s1, with the SRs `vms` and `small`. The latter has a quota.

    The pool `scsi` is degraded from the start, because its alert takes minutes on a slow clock.
    """
    pool, archive = module_pool, zfs_archive(module_pool.release)
    if not pool.native.pid:
        pool.up()
    try:
        pool.servers[0].run("tar -x --warning=no-timestamp -C /", stdin=archive)
        pool.servers[0].run(CREATE_MIRROR + CREATE_DEGRADED_MIRROR)
        for name in ("vms", "small"):
            create_sr(pool, name, f"/tank/{name}")
        create_sr(pool, "on-scsi", "/scsi/vms")
        yield
    finally:
        pool.down()


@pytest.fixture(autouse=True)
def released_space(pool: ServerPool) -> Iterator[None]:
    """Free the space that a test has taken from the SRs."""
    yield
    pool.servers[0].run(RELEASE_SPACE)


def create_sr(pool: ServerPool, name: str, location: str) -> None:
    host = f"host-uuid={pool.call('host.get_uuid', named(pool, 'host', 's1'))}"
    pool.vmpool(
        "sr-create", f"name-label={name}", "type=file", host, f"device-config:location={location}"
    )


def named(pool: ServerPool, kind: str, name: str) -> str:
    (ref,) = pool.call(f"{kind}.get_by_name_label", name)
    return str(ref)


def wait_for[T](condition: Callable[[], T], what: str) -> T:
    return until(
        condition, what=what, timeout_s=OPERATION_TIMEOUT_S, interval_min_s=POLL_INTERVAL_S
    )


def alerts(pool: ServerPool, name: str) -> list[str]:
    messages = pool.call("message.get_all_records").values()
    return [x["body"] for x in messages if (x["name"], x["status"]) == (name, "active")]


def free_space(pool: ServerPool, name: str) -> int:
    record = pool.call("SR.get_record", named(pool, "SR", name))
    return int(record["physical_size"]) - int(record["physical_utilisation"])


def import_disk(pool: ServerPool, directory: Path, data: bytes, *, sr: str) -> str:
    (image := directory / "data.raw").write_bytes(data)
    uuid = pool.vmpool("vdi", "import", str(image), f"--sr={sr}").split()[-1]
    return str(pool.call("VDI.get_by_uuid", uuid))


@contextmanager
def writing_guest(pool: ServerPool) -> Iterator[Guest]:
    """Yield a running guest on ZFS, which writes numbered records and verifies the last 16."""
    options = (f"--kernel={lab_kernel(pool)}", "--args=vmpool.check=16", "--sr=vms")
    with temporary_guest(pool, *SMALL, *options) as guest:
        guest.command("start")
        guest.wait_for_output(r"record 3\s")
        yield guest


def records(guest: Guest) -> list[int]:
    """Return the writes that the guest has seen complete."""
    output = guest.output()
    assert "wrong block" not in output
    return [int(x) for x in re.findall(r"record (\d+)\s", output)]


def test_the_sr_passes_its_validation(pool: ServerPool) -> None:
    output = pool.vmpool("validate", "--json", "--sr=vms", timeout_s=VALIDATION_TIMEOUT_S)
    report = msgspec.json.decode(output, type=Report)
    assert {row.outcome for row in report.checks} == {Outcome.PASSED}, report


def test_sparse_and_compressed_disks_are_measured_and_copied(
    pool: ServerPool, tmp_path: Path
) -> None:
    data = os.urandom(4 * MIB) + bytes(8 * MIB) + b"x" * (4 * MIB)
    original = import_disk(pool, tmp_path, data, sr="vms")
    copy = pool.call("VDI.copy", original, named(pool, "SR", "small"))
    sizes = [int(pool.call("VDI.get_physical_utilisation", x)) for x in (original, copy)]
    assert all(4 * MIB <= size < 6 * MIB for size in sizes), sizes

    exported = tmp_path / "exported.raw"
    pool.vmpool("vdi", "export", pool.call("VDI.get_uuid", copy), str(exported))
    assert exported.read_bytes() == data
    for vdi in (original, copy):
        pool.call("VDI.destroy", vdi)


def test_datasets_do_not_offer_the_same_space_twice(pool: ServerPool, tmp_path: Path) -> None:
    server, host = pool.servers[0], named(pool, "host", "s1")
    for name in ("vms", "small"):
        pool.vmpool("sr", "scan", name)
        row = server.run(f"zfs list -Hp -o used,available tank/{name}")
        used, available = map(int, row.split())
        size = int(pool.call("SR.get_physical_size", named(pool, "SR", name)))
        assert (size, free_space(pool, name)) == pytest.approx(
            (used + available, available), abs=MIB
        )

    disks = [import_disk(pool, tmp_path, os.urandom(8 * MIB), sr="Shared storage") for _ in "ab"]
    with temporary_guest(pool, "--memory=96MiB") as guest:
        for disk in disks:
            guest.command("add-disk", f"--vdi={pool.call('VDI.get_uuid', disk)}")
        vdi_map = dict(zip(disks, (named(pool, "SR", x) for x in ("vms", "small")), strict=True))
        leave = "$(($(zfs list -Hp -o available tank) - 12 * 1024 * 1024))"
        server.run(f"zfs set refreservation={leave} tank/other")
        for name in ("vms", "small"):
            pool.vmpool("sr", "scan", name)
            assert 9 * MIB < free_space(pool, name) < 16 * MIB
        network = pool.call("network.get_all")[0]
        destination = pool.call("host.migrate_receive", host, network, {})
        with pytest.raises(ApiError, match="SR_FULL"):
            guest.call("migrate_send", destination, False, vdi_map, {}, {})
        assert {pool.call("VDI.get_SR", x) for x in disks} == {named(pool, "SR", "Shared storage")}

        server.run(RELEASE_SPACE)
        for name in ("vms", "small"):
            pool.vmpool("sr", "scan", name)
        guest.call("migrate_send", destination, False, vdi_map, {}, {})


def test_a_full_pool_pauses_a_guest_until_space_is_freed(pool: ServerPool, tmp_path: Path) -> None:
    server, sr = pool.servers[0], named(pool, "SR", "vms")
    spare = import_disk(pool, tmp_path, os.urandom(8 * MIB), sr="vms")
    with writing_guest(pool) as guest:
        server.run(FILL)
        (text,) = wait_for(lambda: alerts(pool, "VM_DISK_ERROR"), "the guest is paused")
        assert "no space left" in text
        last = records(guest)[-1]
        with pytest.raises(ApiError, match="SR_FULL"):
            pool.call("VDI.copy", spare, sr)

        pool.call("VDI.destroy", spare)
        server.run(RELEASE_SPACE)
        wait_for(lambda: records(guest)[-1] > last + 1, "the guest continues")
        assert records(guest) == list(range(1, len(records(guest)) + 1))


def test_the_arc_leaves_its_memory_to_a_start_and_to_a_failover(pool: ServerPool) -> None:
    server, first, second = pool.servers[0], *(named(pool, "host", x) for x in ("s1", "s2"))
    server.run("dd if=/dev/zero of=/tank/other/cached bs=1M count=1500; zpool sync tank")
    arc = int(server.run(ARC_SIZE))
    assert int(server.run("awk '/^MemAvailable/ {print $2}' /proc/meminfo")) << 10 < 900 * MIB
    # A new agent counts its first measurement immediately.
    started_at = pool.call("host.get_other_config", first)["agent_start_time"]
    server.run("systemctl restart vmpool-agent")
    wait_for(
        lambda: pool.call("host.get_other_config", first)["agent_start_time"] != started_at,
        "the agent has reported its memory",
    )

    with temporary_guest(pool, "--memory=1100MiB", f"--kernel={lab_kernel(pool)}") as guest:
        guest.start("s2")
        plan: dict[str, Any] = pool.call("pool.ha_compute_vm_failover_plan", [second], [guest.ref])
        assert plan[guest.ref].get("host") == first, plan
        guest.call("hard_shutdown")
        guest.call("set_PV_args", "vmpool.fill=1000")
        guest.start("s1")
        assert int(server.run(ARC_SIZE)) < arc - 200 * MIB


def test_a_degraded_mirror_has_an_alert_until_it_is_resilvered(pool: ServerPool) -> None:
    server = pool.servers[0]
    working, failed = server.run(SERIAL_NUMBERS).replace("\0", "").split()
    (text,) = wait_for(lambda: alerts(pool, "HOST_DISK_FAILING"), "the alert is active")
    assert "ZFS pool scsi" in text
    assert "SRs on it: on-scsi." in text
    assert f"Failed: sdb with the serial number {failed}." in text
    assert f"Working: sda with the serial number {working})" in text

    server.run("zpool clear scsi")
    wait_for(lambda: not alerts(pool, "HOST_DISK_FAILING"), "the alert is resolved")
    pool.vmpool("sr", "forget", "on-scsi", "--yes")
    server.run("zpool destroy scsi")


def test_a_power_cut_loses_no_write_and_an_unmounted_sr_is_not_empty(
    pool: ServerPool, tmp_path: Path
) -> None:
    server, small = pool.servers[0], named(pool, "SR", "small")
    disk = import_disk(pool, tmp_path, os.urandom(MIB), sr="small")
    server.run("zfs set canmount=noauto tank/small; sync")
    with writing_guest(pool) as guest:
        # Without further transaction groups, only ZFS's intent log has the last writes.
        server.run("echo 3600 >/sys/module/zfs/parameters/zfs_txg_timeout; zpool sync tank")
        synced = records(guest)[-1]
        wait_for(lambda: records(guest)[-1] > synced + 2, "the guest has written more")
        last = records(guest)[-1]
        server.cut_power()
        server.power_on()
        server.wait_for_boot()
        wait_for(lambda: guest.call("get_power_state") == "Halted", "the pool has seen the reboot")
        pool.wait_until_ready()
        guest.command("start")
        guest.next_tick()
        assert int(guest.wait_for_output(r"record (\d+)\s+tick 1 ")) > last
        assert records(guest)[-1] > last

    with pytest.raises(ApiError, match="is not an SR"):
        pool.call("SR.scan", small)
    assert not pool.call("VDI.get_missing", disk)
    assert not server.run("ls -A /tank/small")
    server.run("zfs mount tank/small")
    pool.call("SR.scan", small)
    pool.call("VDI.destroy", disk)
