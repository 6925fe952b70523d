"""Importing and exporting disks and VMs with XenServer's HTTP requests and the SDK."""

import gzip
import http.client
import io
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit
from urllib.request import urlopen

import pytest

from shared.xenapi.refs import role_ref
from tests.e2e.sdk.transfers import (
    CONTENT,
    MIB,
    SIZE,
    ask,
    ask_at,
    attach,
    contents,
    get,
    has_ended,
    new_disk,
    put,
)
from tests.support import ovf as written
from tests.support.cli import argv, environment, reset_sigint, vmpool
from tests.support.disks import assert_same_disks
from tests.support.pool import RunningPool, refusal, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


@pytest.fixture
def disk(xenapi: Any) -> Iterator[str]:
    """An empty disk of 3 MiB."""
    made = new_disk(xenapi)
    yield made
    xenapi.VDI.destroy(made)


def test_imported_content_is_exported_again_under_the_clients_tasks(
    pool: RunningPool, xenapi: Any, disk: str
) -> None:
    tasks = [xenapi.task.create("mine", "") for _ in range(2)]

    assert put(pool, CONTENT, vdi=disk, task_id=tasks[0]) == (200, b"")
    assert put(pool, b"", vdi=disk) == (200, b""), "a question for the right server"
    uuid = xenapi.VDI.get_uuid(disk)
    assert get(pool, vdi=uuid, task_id=tasks[1]) == (200, CONTENT.ljust(SIZE, b"\0"))

    for task in tasks:
        until(partial(has_ended, xenapi, task), what="the task ends")
        record = xenapi.task.get_record(task)
        assert (record["name_label"], record["status"]) == ("mine", "success")
        assert record["progress"] == 1.0


def test_a_backup_program_reads_a_snapshot_from_its_host_by_nbd(
    pool: RunningPool, xenapi: Any, disk: str, tmp_path: Path
) -> None:
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    assert refusal(xenapi.VDI.get_nbd_info, disk)[0] == "OPERATION_NOT_ALLOWED"
    snapshot = xenapi.VDI.snapshot(disk)
    (place,) = xenapi.VDI.get_nbd_info(snapshot)
    url = f"nbd://{place['address']}:{place['port']}/{place['exportname']}"
    # The client uses TLS whenever the response has a certificate, even an empty one.
    assert "BEGIN CERTIFICATE" in place["cert"]
    copy = tmp_path / "copy"
    subprocess.run(["qemu-img", "convert", "-O", "raw", url, str(copy)], check=True)
    assert copy.read_bytes() == CONTENT.ljust(SIZE, b"\0")
    xenapi.VDI.destroy(snapshot)


@contextmanager
def half_an_import(pool: RunningPool, **query: str) -> Iterator[socket.socket]:
    """The beginning of an import; the client leaves at the end of the block."""
    place = urlsplit(pool.server)
    query["session_id"] = pool.log_in()
    with socket.create_connection((place.hostname, place.port), timeout=60) as connection:
        connection.sendall(
            f"PUT /import_raw_vdi?{urlencode(query)} HTTP/1.1\r\nHost: pool\r\n"
            f"Content-Length: {SIZE}\r\n\r\n".encode()
        )
        connection.sendall(CONTENT[:MIB])
        yield connection


def test_no_guest_boots_from_a_partially_imported_disk(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    vm, disk = make_vm(), new_disk(xenapi)
    attach(xenapi, vm, disk)
    task = xenapi.task.create("", "")
    with half_an_import(pool, vdi=disk, task_id=task):
        until(lambda: xenapi.task.get_progress(task) > 0, what="the import makes progress")
    until(lambda: xenapi.task.get_status(task) == "failure", what="the task ends")

    assert xenapi.VDI.get_missing(disk)
    assert refusal(xenapi.VM.start, vm, False, False)[0] == "VDI_MISSING"
    assert get(pool, vdi=disk)[0] == 409

    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    xenapi.VM.start(vm, False, False)
    assert put(pool, CONTENT, vdi=disk)[1].startswith(b"VDI_IN_USE")
    assert get(pool, vdi=disk)[1].startswith(b"VDI_IN_USE")


def test_a_cancelled_import_is_answered_immediately(
    pool: RunningPool, xenapi: Any, disk: str
) -> None:
    task = xenapi.task.create("", "")
    with half_an_import(pool, vdi=disk, task_id=task) as connection:
        until(lambda: xenapi.task.get_progress(task) > 0, what="the import makes progress")
        xenapi.task.cancel(task)
        assert b" 409 " in connection.recv(4096)
    assert xenapi.task.get_status(task) == "cancelled"


def test_an_image_that_does_not_fit_leaves_the_disk_as_it_was(
    pool: RunningPool, disk: str, tmp_path: Path
) -> None:
    image = tmp_path / "image.qcow2"
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "4M"], check=True)
    data = image.read_bytes()
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    for body, query, why in (
        (data, {"format": "qcow2"}, b"larger than the disk"),
        (data, {"format": "vhd"}, b"format is qcow2, not vhd"),
        (data[: len(data) // 2], {"format": "qcow2"}, b"VDI_IO_ERROR"),
        (CONTENT, {"format": "zip"}, b"VALUE_NOT_SUPPORTED"),
        (bytes(SIZE + 512), {}, b"exceeds the disk size"),
    ):
        status, text = put(pool, body, vdi=disk, **query)
        assert (status, why in text) == (409, True), text
    assert get(pool, vdi=disk)[1].startswith(CONTENT)


def test_a_request_without_permission_or_without_a_disk_is_refused(
    pool: RunningPool, xenapi: Any, disk: str, operator: str
) -> None:
    assert put(pool, CONTENT, vdi=disk, session_id=operator)[0] == 403
    assert get(pool, vdi=disk, session_id=operator)[0] == 403
    assert put(pool, CONTENT, vdi=disk, session_id="OpaqueRef:none")[0] == 401
    task = xenapi.task.create("", "")
    assert get(pool, vdi="no-disk", task_id=task)[0] == 404
    assert xenapi.task.get_error_info(task) == ["UUID_INVALID", "VDI", "no-disk"]
    assert ask(pool, "GET", "/export", uuid="no-vm")[0] == 404


def pieces_in(archive: bytes) -> dict[str, bytes]:
    """The files of the disks. The index also says how full the SR is, which may change at any time."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = {name: tar.extractfile(name) for name in tar.getnames()[1:]}
        return {name: file.read() for name, file in files.items() if file is not None}


def test_a_disk_is_exported_as_a_tar_archive_of_its_pieces(
    pool: RunningPool, xenapi: Any, disk: str
) -> None:
    """As XenServer's, whose first and last pieces are always there."""
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    task = xenapi.task.create("", "")
    status, archive = get(pool, vdi=disk, format="tar", task_id=task)
    until(partial(has_ended, xenapi, task), what="the task ends")
    assert (status, xenapi.task.get_status(task)) == (200, "success")
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getnames()[:2] == ["vdi/00000000", "vdi/00000000.checksum"]
        sizes = [tar.getmember(f"vdi/{number:08}").size for number in range(3)]
        first = tar.extractfile("vdi/00000000")
        assert first is not None
        assert first.read() == CONTENT[:MIB]
    assert sizes == [MIB] * 3
    assert get(pool, vdi=disk, format="tar", base=disk)[0] == 409


def test_an_exported_vm_is_imported_with_equal_disks(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    vm = make_vm("travels", memory_static_max=str(96 * MIB))
    for device, content in enumerate((CONTENT, bytes(MIB) + CONTENT[:512])):
        disk = new_disk(xenapi)
        assert put(pool, content, vdi=disk) == (200, b"")
        attach(xenapi, vm, disk, device)
    vif = {"device": "0", "network": xenapi.network.get_all()[0], "VM": vm, "MAC": "", "MTU": "0"}
    xenapi.VIF.create(
        {**vif, "other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
    )

    task = xenapi.task.create("", "")
    status, archive = ask(pool, "GET", "/export", uuid=xenapi.VM.get_uuid(vm), task_id=task)
    assert status == 200
    until(partial(has_ended, xenapi, task), what="the task ends")
    assert (xenapi.task.get_status(task), xenapi.task.get_progress(task)) == ("success", 1.0)
    status, packed = ask(pool, "GET", "/export", uuid=vm, use_compression="true")
    assert (status, pieces_in(gzip.decompress(packed))) == (200, pieces_in(archive))
    task = xenapi.task.create("", "")
    assert ask(pool, "PUT", "/import", packed, task_id=task) == (200, b"")

    (copy,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    try:
        for name in ("name_label", "memory_static_max", "VCPUs_max", "HVM_boot_params"):
            assert xenapi.VM.get_record(copy)[name] == xenapi.VM.get_record(vm)[name]
        assert len(xenapi.VM.get_VIFs(copy)) == 1
        assert contents(pool, xenapi, copy) == contents(pool, xenapi, vm)
        assert len(contents(pool, xenapi, copy)) == 2
    finally:
        xenapi.VM.destroy(copy)

    disks = xenapi.VDI.get_all_records()
    for broken in (archive[:-MIB], archive.replace(CONTENT[:64], bytes(64))):
        status, text = ask(pool, "PUT", "/import", broken)
        assert (status, text[:12]) == (409, b"IMPORT_ERROR")
    assert_same_disks(xenapi, disks)


def test_an_export_of_a_vm_that_is_cancelled_ends_for_all_its_disks(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    """A host sends them together, so that none of them passes through the leader."""
    vm, disks = make_vm("leaves"), [new_disk(xenapi) for _ in range(2)]
    for device, disk in enumerate(disks):
        attach(xenapi, vm, disk, device)
    task = xenapi.task.create("", "")
    query = urlencode({"ref": vm, "task_id": task, "session_id": pool.log_in()})
    connection = http.client.HTTPConnection(urlsplit(pool.server).netloc, timeout=60)
    connection.request("GET", f"/export?{query}")
    answer = connection.getresponse()
    connection.close()
    assert answer.status == 302

    xenapi.task.cancel(task)

    until(lambda: xenapi.task.get_status(task) == "cancelled", what="the task ends")
    assert ask_at(answer.headers["Location"], "GET", None)[0] == 404
    for disk in disks:
        until(partial(is_at_rest, xenapi, disk), what="the disk can be used again")


def is_at_rest(xenapi: Any, disk: str) -> bool:
    return not xenapi.VDI.get_current_operations(disk)


def test_a_metadata_import_creates_a_vm_with_the_existing_disks(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    vm, disk = make_vm("described"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    xenapi.VM.start(vm, False, False)
    xenapi.VM.suspend(vm)
    status, archive = ask(pool, "GET", "/export_metadata", uuid=xenapi.VM.get_uuid(vm))
    assert status == 200
    assert b"described" in ask(pool, "GET", "/export_metadata", all="true")[1]
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)
    assert b"does not contain all of its disks" in ask(pool, "PUT", "/import", archive)[1]

    task = xenapi.task.create("", "")
    assert ask(pool, "PUT", "/import_metadata", archive, task_id=task) == (200, b"")
    (again,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    (vbd,) = xenapi.VM.get_VBDs(again)
    record = xenapi.VM.get_record(again)
    assert (record["name_label"], record["power_state"]) == ("described", "Halted")
    assert xenapi.VBD.get_VDI(vbd) == disk
    said = {
        x["name"]
        for x in xenapi.message.get_all_records().values()
        if x["obj_uuid"] == record["uuid"]
    }
    assert "VM_IMPORTED_WITHOUT_MEMORY" in said

    xenapi.VM.destroy(again)
    xenapi.VDI.destroy(disk)
    assert ask(pool, "PUT", "/import_metadata", archive)[1].startswith(b"IMPORT_ERROR")
    assert xenapi.VM.get_by_name_label("described") == []


@pytest.mark.parametrize("path", ["/import", "/import_metadata"])
def test_an_empty_import_fails(pool: RunningPool, xenapi: Any, path: str) -> None:
    task = xenapi.task.create("", "")
    assert ask(pool, "PUT", path, b"", task_id=task)[1].startswith(b"IMPORT_ERROR")
    assert xenapi.task.get_status(task) == "failure"


@pytest.mark.parametrize("kind", ["xva", "ova"])
def test_a_vm_is_imported_from_the_file_that_it_was_exported_to(
    pool: RunningPool, xenapi: Any, make_vm: Any, tmp_path: Path, kind: str
) -> None:
    vm, file = make_vm(f"in {kind}", VCPUs_max="3"), str(tmp_path / f"vm.{kind}")
    disk = new_disk(xenapi)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    attach(xenapi, vm, disk)
    xenapi.VM.start(vm, False, False)
    xenapi.VM.suspend(vm)

    assert "not include memory" in vmpool(pool, "vm", "export", f"in {kind}", file).stderr
    assert "already exists" in vmpool(pool, "vm", "export", f"in {kind}", file, code=1).stderr
    if kind == "xva" and shutil.which("zstd"):
        # Compress as XCP-ng and its tools do, and use a pipe, which can be read only once.
        os.mkfifo(f"{file}.zst")
        subprocess.run(f"zstd -qc {file} > {file}.zst &", shell=True, check=True)
        file += ".zst"
    imported = vmpool(pool, "vm", "import", file, "--name", "back")
    assert "virtio" in imported.stderr

    copy = xenapi.VM.get_by_uuid(imported.stdout.strip())
    assert (xenapi.VM.get_name_label(copy), xenapi.VM.get_VCPUs_max(copy)) == ("back", "3")
    assert xenapi.VM.get_power_state(copy) == "Halted"
    assert contents(pool, xenapi, copy) == contents(pool, xenapi, vm)
    disks = [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(copy)]
    xenapi.VM.destroy(copy)
    for each in disks:
        xenapi.VDI.destroy(each)


def test_a_damaged_ova_leaves_nothing_in_the_pool(
    pool: RunningPool, xenapi: Any, make_vm: Any, tmp_path: Path
) -> None:
    vm, file = make_vm("torn"), tmp_path / "torn.ova"
    for device in range(2):
        attach(xenapi, vm, new_disk(xenapi), device)
    vmpool(pool, "vm", "export", "torn", str(file))
    with tarfile.open(file) as archive:
        (last,) = (each for each in archive if each.name == "torn-disk2.vmdk")
    content = bytearray(file.read_bytes())
    # Corrupt the disk's descriptor text, where only the checksum can detect it.
    content[last.offset_data + 600] ^= 1
    file.write_bytes(content)
    before = xenapi.VDI.get_all_records()
    refused = vmpool(pool, "vm", "import", str(file), code=1).stderr
    assert "torn-disk2.vmdk is damaged" in refused
    assert xenapi.VM.get_by_name_label("torn") == [vm]
    assert_same_disks(xenapi, before)


def test_the_selected_vms_of_a_file_are_imported_all_or_nothing(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    hardware = f"<VirtualHardwareSection>{written.disk('b')}</VirtualHardwareSection>"
    second = f'</VirtualSystem><VirtualSystem ovf:id="db">{hardware}'
    (tmp_path / "shop.ovf").write_bytes(written.ovf(disks="ab", after=second))
    (tmp_path / "a.img").write_bytes(b"a" * MIB)
    before = xenapi.VDI.get_all_records()
    run = partial(vmpool, pool, "vm", "import", str(tmp_path / "shop.ovf"))
    assert "b.img is missing" in run(code=1).stderr
    assert xenapi.VM.get_by_name_label("vm") == []
    assert_same_disks(xenapi, before)

    (tmp_path / "b.img").write_bytes(b"b" * MIB)
    assert (
        "--only mail: no such VM. The file contains vm, db" in run("--only", "mail", code=2).stderr
    )
    for chosen, disks in (((), "ab"), (("--only", "db"), "b")):
        vms = [xenapi.VM.get_by_uuid(each) for each in run(*chosen).stdout.split()]
        assert [contents(pool, xenapi, vm)["0"][:1].decode() for vm in vms] == [*disks]
        for vm in vms:
            vmpool(pool, "vm", "destroy", vm, "--disks", "--yes")


def test_a_cloud_image_becomes_a_vm_with_its_settings(
    pool: RunningPool, xenapi: Any, homes: dict[str, str], tmp_path: Path
) -> None:
    image, settings, seed = (tmp_path / name for name in ("debian.qcow2", "user.yml", "seed.iso"))
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "4M"], check=True)
    settings.write_text("#cloud-config\npackages: [nginx]\n")
    disks = xenapi.VDI.get_all_records()

    options = ("--size", "8MiB", "--cloud-init", str(settings), "--name", "Web für Oslo")
    sr = homes["host1"]
    wanted = (*options, "--sr", xenapi.SR.get_uuid(sr))
    uuid = vmpool(pool, "vm", "import", str(image), *wanted).stdout.strip()
    vm = xenapi.VM.get_by_uuid(uuid)
    vbds = [xenapi.VBD.get_record(vbd) for vbd in xenapi.VM.get_VBDs(vm)]
    assert [vbd["mode"] for vbd in vbds] == ["RW", "RO"]
    assert {xenapi.VDI.get_SR(vbd["VDI"]) for vbd in vbds} == {sr}, "it can run where its disk is"
    assert xenapi.VDI.get_virtual_size(vbds[0]["VDI"]) == str(8 * MIB)
    vmpool(pool, "vdi", "export", vbds[1]["VDI"], str(seed))
    assert b"packages: [nginx]" in seed.read_bytes()
    assert b'"local-hostname": "Web-fuer-Oslo"' in seed.read_bytes()
    assert xenapi.VM.get_platform(vm)["cloud-init"] == f"i={uuid};h=Web-fuer-Oslo"
    assert seed.read_bytes()[32768 + 40 :].startswith(b"cidata")
    xenapi.VM.snapshot(vm, "before")
    vmpool(pool, "vm", "destroy", uuid, "--disks")
    assert uuid not in {xenapi.VM.get_uuid(ref) for ref in xenapi.VM.get_all()}
    assert_same_disks(xenapi, disks)


@pytest.mark.parametrize(("version", "is_by_mac"), [("1", False), ("2", True)])
def test_only_a_new_vm_identifies_to_dhcp_by_mac_address(
    pool: RunningPool, xenapi: Any, tmp_path: Path, version: str, *, is_by_mac: bool
) -> None:
    record = json.dumps({"platform": {"hardware-version": version}})
    (tmp_path / "user.yml").write_text("#cloud-config\n")
    options = ("--from-json", "-", "--cloud-init", str(tmp_path / "user.yml"))
    uuid = vmpool(pool, "vm", "create", "seeded", *options, stdin=record).stdout.strip()
    (vbd,) = xenapi.VM.get_VBDs(xenapi.VM.get_by_uuid(uuid))
    _, seed = get(pool, vdi=xenapi.VBD.get_VDI(vbd))
    assert (b"DUIDType=link-layer" in seed) == is_by_mac
    vmpool(pool, "vm", "destroy", uuid, "--disks")


def test_ctrl_c_ends_an_import_and_leaves_no_disk(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    image = tmp_path / "endless.vhd"  # whose holes are sent, unlike those of a raw image
    argv_of_image = ("qemu-img", "create", "-q", "-f", "vpc", "-o", "subformat=fixed")
    subprocess.run([*argv_of_image, image, "1T"], check=True)
    with subprocess.Popen(
        argv("vdi", "import", str(image), "--name", "endless"),
        env=environment(pool.data),
        preexec_fn=reset_sigint,
        stderr=subprocess.PIPE,
        text=True,
    ) as importing:
        try:
            (disk,) = until(lambda: xenapi.VDI.get_by_name_label("endless"), what="the disk exists")
            until(lambda: xenapi.VDI.get_missing(disk), what="the import starts")
            (task,) = xenapi.VDI.get_current_operations(disk)
            # Progress proves that the host has admitted the import.
            until(lambda: xenapi.task.get_progress(task) > 0, what="the import runs")
            importing.send_signal(signal.SIGINT)
            errors = importing.communicate(timeout=60)[1]
        finally:
            importing.kill()
    assert errors == "vmpool: Importing endless.vhd was interrupted\n"
    assert importing.returncode == 130
    assert xenapi.VDI.get_by_name_label("endless") == []


def test_an_upload_to_a_host_is_cancelled_when_its_user_is_removed(
    pool: RunningPool, xenapi: Any, disk: str
) -> None:
    token = xenapi.subject.create_token("uploader", role_ref("vm-admin"), "29991231T00:00:00Z", [])
    session = pool.call("session.login_with_password", "", token)
    task = pool.call("task.create", session, "upload", "")
    query = urlencode({"session_id": session, "vdi": disk, "task_id": task})
    with closing(http.client.HTTPConnection(urlsplit(pool.server).netloc, timeout=600)) as upload:
        upload.request("PUT", f"/import_raw_vdi?{query}", CONTENT[:512], {"Content-Length": "4096"})
        until(lambda: xenapi.VDI.get_current_operations(disk), what="the upload has begun")
        xenapi.subject.destroy(pool.call("session.get_subject", session, session))
        until(lambda: not xenapi.VDI.get_current_operations(disk), what="the upload ends")
    # Do not check the task's status: an upload that is cancelled while the host opens the disk can
    # fail.
    assert xenapi.event.get_log({"ref": task, "type": "CancelRequested"})


def test_an_export_that_its_reader_closes_after_the_index_is_cancelled(
    pool: RunningPool, xenapi: Any
) -> None:
    disk, task = new_disk(xenapi, size=64 * MIB), xenapi.task.create("backup", "")
    assert put(pool, b"data" * (16 * MIB), vdi=disk) == (200, b"")
    query = f"session_id={pool.log_in()}&vdi={disk}&task_id={task}&format=vhd"
    with urlopen(f"{pool.server}/export_raw_vdi?{query}") as response:
        assert response.read(512).startswith(b"conectix")
    until(partial(has_ended, xenapi, task), what="the task ends")
    assert xenapi.task.get_status(task) == "cancelled"
    xenapi.VDI.destroy(disk)


def test_an_import_names_what_the_export_of_a_running_vm_lacks(
    pool: RunningPool,
    xenapi: Any,
    make_vm: Any,
    *,
    local_iso: str,
    hosts: dict[str, str],
    tmp_path: Path,
) -> None:
    vm = make_vm("fussy", affinity=hosts["host1"], ha_restart_priority="best-effort")
    drive = {"VM": vm, "VDI": local_iso, "userdevice": "3", "type": "CD", "mode": "RO"}
    qos: dict[str, Any] = {"qos_algorithm_type": "", "qos_algorithm_params": {}, "other_config": {}}
    vbd = xenapi.VBD.create({**drive, **qos, "bootable": False, "empty": False})
    xenapi.VM.start(vm, False, False)
    vmpool(pool, "vm", "export", "fussy", str(tmp_path / "fussy.xva"))
    xenapi.VBD.eject(vbd)
    result = vmpool(pool, "vm", "import", str(tmp_path / "fussy.xva"))
    xenapi.VM.destroy(xenapi.VM.get_by_uuid(result.stdout.split()[-1]))
    assert "HA protection, preferred host, CD in its drive" in " ".join(result.stderr.split())
