"""The requests of Xen Orchestra's backup, restore and replication jobs."""

import gzip
import io
import shutil
import tarfile
from base64 import b64encode
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pytest
import XenAPI

from shared.xenapi.compression import ZSTD, detect_compression
from tests.e2e.sdk.transfers import CONTENT, MIB, SIZE, attach, contents, get, new_disk, put
from tests.support.clients.xen_orchestra import BLOCK, XenOrchestra, blocks_in, vhd_of
from tests.support.http import TIMEOUT_S, download
from tests.support.pool import RunningPool, until

KEY = "dGhlIGtleQ=="
needs_disks = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
LATER = CONTENT[: 2 * MIB + 1_000] + b"later" + CONTENT[2 * MIB + 1_005 :]


@pytest.fixture
def orchestra(pool: RunningPool, xenapi: Any) -> XenOrchestra:
    return XenOrchestra(xenapi, pool.server, pool.log_in())


@needs_disks
def test_a_full_backup_is_restored(
    pool: RunningPool, xenapi: Any, make_vm: Any, orchestra: XenOrchestra
) -> None:
    vm, disk = make_vm("whole"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    xenapi.VTPM.set_contents(xenapi.VTPM.create(vm, False), KEY)
    # A running VM is backed up by a snapshot.
    snapshot = xenapi.VM.snapshot(vm, "for the backup", [])
    (vtpm,) = xenapi.VM.get_VTPMs(snapshot)
    assert xenapi.VTPM.get_contents(vtpm) == KEY

    archive = orchestra.get("/export/", ref=snapshot, use_compression="true")
    smaller = orchestra.get("/export/", ref=snapshot, use_compression="zstd")
    assert detect_compression(smaller) == ZSTD
    xenapi.VM.destroy(snapshot)
    for backup, knows_length in (
        (archive, True),
        (smaller, True),
        (gzip.decompress(archive), False),
    ):
        sr = xenapi.VDI.get_SR(disk)
        copy = orchestra.put("/import/", backup, knows_length=knows_length, sr_id=sr)
        assert contents(pool, xenapi, copy) == contents(pool, xenapi, vm)
        (vtpm,) = xenapi.VM.get_VTPMs(copy)
        assert xenapi.VTPM.get_contents(vtpm) == KEY
        xenapi.VM.destroy(copy)


@needs_disks
def test_successive_incremental_backups_are_applied_to_a_replica(
    pool: RunningPool, xenapi: Any, orchestra: XenOrchestra
) -> None:
    disk, copy = new_disk(xenapi), new_disk(xenapi)
    xenapi.VDI.enable_cbt(disk)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    first = xenapi.VDI.snapshot(disk)
    whole = blocks_in(orchestra.get("/export_raw_vdi/", format="vhd", vdi=first))
    orchestra.put("/import_raw_vdi/", vhd_of(SIZE, whole), format="vhd", vdi=copy)
    assert get(pool, vdi=copy) == (200, CONTENT.ljust(SIZE, b"\0"))
    xenapi.VDI.snapshot(copy)

    assert put(pool, LATER, vdi=disk) == (200, b"")
    second = xenapi.VDI.snapshot(disk)
    changed = blocks_in(orchestra.get("/export_raw_vdi/", format="vhd", vdi=second, base=first))
    difference = vhd_of(SIZE, changed, is_difference=True)
    orchestra.put("/import_raw_vdi/", difference, format="vhd", vdi=copy)
    assert get(pool, vdi=copy) == (200, LATER.ljust(SIZE, b"\0"))

    # Where possible, Xen Orchestra reads these blocks over NBD instead. The list may include
    # unchanged blocks.
    assert (listed := orchestra.changed_blocks(first, second)) >= {*changed}
    assert {**whole, **orchestra.read(second, listed)} == {**whole, **changed}


@needs_disks
def test_a_converted_vmdk_fits_the_disk_although_it_ends_with_a_whole_cylinder(
    pool: RunningPool, xenapi: Any, orchestra: XenOrchestra
) -> None:
    disk, last = new_disk(xenapi), (SIZE - 1) // BLOCK
    rounded, kept = SIZE + 100 * 1024, (SIZE - last * BLOCK) * b"x"
    orchestra.put("/import_raw_vdi/", vhd_of(rounded, {last: kept}), format="vhd", vdi=disk)
    assert get(pool, vdi=disk) == (200, kept.rjust(SIZE, b"\0"))
    status, text = put(pool, vhd_of(rounded, {last: kept + b"x"}), vdi=disk, format="vhd")
    assert (status, b"larger than the disk" in text) == (409, True)


@needs_disks
def test_a_backup_with_memory_comes_back_halted(
    xenapi: Any, make_vm: Any, orchestra: XenOrchestra
) -> None:
    vm = make_vm("remembers")
    xenapi.VM.start(vm, False, False)
    checkpoint = orchestra.result_of(xenapi.Async.VM.checkpoint(vm, "for the backup"))
    xenapi.VM.set_is_a_template(checkpoint, False)
    record = xenapi.VM.get_record(checkpoint)
    memory = xenapi.VDI.get_record(record["suspend_VDI"])
    image = orchestra.get("/export_raw_vdi/", format="vhd", vdi=record["suspend_VDI"])

    restored = xenapi.VDI.create({**memory, "sm_config": {}})
    orchestra.put("/import_raw_vdi/", image, format="vhd", vdi=restored)
    copy = xenapi.VM.create({**record, "suspend_VDI": restored})
    assert xenapi.VM.get_power_state(copy) == "Halted"
    for made in (copy, checkpoint):
        xenapi.VM.destroy(made)
    xenapi.VDI.destroy(restored)


def test_a_running_vm_has_guest_metrics(xenapi: Any, make_vm: Any, orchestra: XenOrchestra) -> None:
    """It tries a restored VM so: the metrics that it finds at once will say when the guest is up."""
    vm = make_vm("tried")
    orchestra.result_of(xenapi.Async.VM.start(vm, False, False))
    assert xenapi.VM.get_guest_metrics(vm) in xenapi.VM_guest_metrics.get_all_records()


def test_it_restores_vms_with_a_tpm(xenapi: Any) -> None:
    """It asks this first."""
    (pool,) = xenapi.pool.get_all_records().values()
    assert pool["restrictions"]["restrict_vtpm"] == "false"


def test_it_downloads_the_audit_log_and_the_logs_of_a_host(
    xenapi: Any, make_vm: Any, orchestra: XenOrchestra
) -> None:
    make_vm("traced")
    lines = orchestra.get("/audit_log").decode().splitlines()
    (created,) = [line for line in lines if "traced" in line and "VM.create" in line]
    moment, who, *_ = created.split(" ")
    assert who == "root"
    since = orchestra.get("/audit_log", since=moment).decode().splitlines()
    assert created in since
    assert len(since) < len(lines)
    with tarfile.open(fileobj=io.BytesIO(orchestra.get("/host_logs_download"))) as logs:
        assert any("vmpool-agent" in name for name in logs.getnames())


def test_an_unhandled_request_leaves_no_task_behind(pool: RunningPool, xenapi: Any) -> None:
    """It waits for the task no more."""
    task = xenapi.task.create("Xapi#getResource /services", "")
    query = {"session_id": pool.log_in(), "task_id": task}
    asked = f"{pool.server}/services?{urlencode(query)}"
    with pytest.raises(HTTPError, match="404"):
        download(asked)
    assert xenapi.task.get_status(task) == "failure"
    assert xenapi.task.get_error_info(task) == ["MESSAGE_METHOD_UNKNOWN", "/services"]


def test_it_downloads_a_hosts_support_bundle_with_a_password(pool: RunningPool) -> None:
    """For the archive of all hosts it has to know how long each is."""
    login = b64encode(f"root:{pool.password}".encode()).decode()
    asked = Request(
        f"{pool.server}/system-status?output=tar.bz2", headers={"Authorization": f"Basic {login}"}
    )
    with urlopen(asked, timeout=TIMEOUT_S) as answer:
        status = answer.read()
        assert answer.headers["Content-Length"] == str(len(status))
    with tarfile.open(fileobj=io.BytesIO(status), mode="r:bz2") as found:
        names = found.getnames()
    assert {"vmpool-support/versions.json", "vmpool-support/doctor.json"} <= {*names}


def test_it_restarts_the_agent_of_a_host_while_its_guests_run(xenapi: Any, make_vm: Any) -> None:
    vm = make_vm("goes-on")
    xenapi.VM.start(vm, False, False)
    host = xenapi.VM.get_resident_on(vm)

    def started_at() -> float:
        return float(xenapi.host.get_other_config(host)["agent_start_time"])

    before, started = started_at(), xenapi.VM_metrics.get_start_time(xenapi.VM.get_metrics(vm))
    xenapi.host.restart_agent(host)
    until(
        lambda: started_at() > before and xenapi.host.get_enabled(host),
        what="the host has restarted and is enabled, which Xen Orchestra waits for",
        timeout_s=60.0,
    )
    assert xenapi.VM.get_power_state(vm) == "Running"
    assert xenapi.VM_metrics.get_start_time(xenapi.VM.get_metrics(vm)) == started


def test_its_plugin_calls_need_no_action(xenapi: Any) -> None:
    (pool,) = xenapi.pool.get_all()
    master = xenapi.pool.get_master(pool)
    for plugin, function, answer in (
        ("coalesce-leaf", "leaf-coalesce", "Success"),
        ("trim", "do_trim", "True"),
    ):
        assert xenapi.host.call_plugin(master, plugin, function, {}) == answer
    assert xenapi.host.get_sched_gran(master) == "cpu"


def test_it_shows_a_licence_that_does_not_expire(xenapi: Any) -> None:
    host = xenapi.host.get_all()[0]
    assert xenapi.host.get_license_params(host)["expiry"] == "20991231T00:00:00Z"
    assert xenapi.host.get_software_version(host)["build_number"]


def test_a_host_that_shares_its_machine_keeps_its_log(xenapi: Any) -> None:
    host = xenapi.host.get_all()[0]
    xenapi.host.set_logging(host, {"syslog_destination": "log.example"})
    with pytest.raises(XenAPI.Failure, match="shares its machine"):
        xenapi.host.syslog_reconfigure(host)
