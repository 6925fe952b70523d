"""The pool detects the format of uploaded files, as the web UI sends them unexamined."""

import gzip
import hashlib
import io
import random
import re
import shutil
import subprocess
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pycdlib
import pytest
import XenAPI

from shared.xenapi.paths import OVF_PROPERTIES_HEADER
from shared.xenapi.refs import NULL
from shared.xenapi.xva import END, tar_file
from tests.e2e.sdk.transfers import CONTENT, SIZE, ask, attach, get, new_disk, put
from tests.support.cli import vmpool
from tests.support.disks import assert_same_disks
from tests.support.installer import installer_iso
from tests.support.ovf import VM, item, ovf
from tests.support.pool import RunningPool

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

DISK = CONTENT.ljust(SIZE, b"\0")


def imported(pool: RunningPool, xenapi: Any, name: str, content: bytes) -> str:
    """Import a file under this name, and return the result."""
    task = xenapi.task.create("Import", "")
    assert ask(pool, "PUT", "/import_file", content, name=name, task_id=task) == (200, b"")
    assert xenapi.task.get_status(task) == "success"
    (made,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    return str(made)


def refused(pool: RunningPool, xenapi: Any, name: str, content: bytes, **query: str) -> str:
    """Why a file is not imported, of which nothing stays."""
    disks, task = xenapi.VDI.get_all_records(), xenapi.task.create("Import", "")
    status, _ = ask(pool, "PUT", "/import_file", content, name=name, task_id=task, **query)
    assert status == 409
    assert_same_disks(xenapi, disks)
    code, why = xenapi.task.get_error_info(task)
    assert code == "IMPORT_ERROR"
    return str(why)


def disks_of(xenapi: Any, vm: str) -> list[str]:
    return [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(vm)]


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_an_iso_is_refused_on_request(
    pool: RunningPool, xenapi: Any, compress: Callable[[bytes], bytes]
) -> None:
    content = compress(installer_iso() + random.Random(1).randbytes(1 << 20))
    assert "vm install" in refused(pool, xenapi, "download", content, iso="refuse")


def test_images_become_disks(pool: RunningPool, xenapi: Any, tmp_path: Path) -> None:
    raw = tmp_path / "debian.iso"
    raw.write_bytes(DISK)
    for form in ("vmdk", "qcow2", "vhdx", "vpc"):
        image = tmp_path / f"image.{'vhd' if form == 'vpc' else form}"
        argv = ["qemu-img", "convert", "-O", form, str(raw), str(image)]
        subprocess.run(argv, check=True)
    for file in tmp_path.iterdir():
        disk = imported(pool, xenapi, file.name, file.read_bytes())
        assert xenapi.VDI.get_name_label(disk) == file.name
        assert get(pool, vdi=disk)[1].startswith(DISK)
        xenapi.VDI.destroy(disk)


def sparse(folder: Path) -> bytes:
    """An OVA that leaves out what is empty in the disk, before another file."""
    (folder / "vm.ovf").write_bytes(ovf())
    (folder / "whole").write_bytes(DISK)
    pack = "cp --sparse=always whole a.img; tar --sparse -cf vm.ova vm.ovf a.img whole"
    subprocess.run(["sh", "-ec", pack], cwd=folder, check=True)
    packed = (folder / "vm.ova").read_bytes()
    assert len(packed) < 2 * SIZE
    return packed


def test_an_ova_and_an_xva_become_vms(
    pool: RunningPool, xenapi: Any, make_vm: Any, tmp_path: Path
) -> None:
    description = ovf()
    sums = f"SHA512(vm.ovf)= {hashlib.sha512(description).hexdigest()}\n"
    sums += f"SHA256(a.img)= {hashlib.sha256(DISK).hexdigest()}\n"
    before = tar_file("vm.ovf", description) + tar_file("vm.mf", sums.encode())
    whole = before + tar_file("a.img", DISK) + END
    exported = make_vm("exported")
    disk = new_disk(xenapi)
    attach(xenapi, exported, disk)
    assert put(pool, CONTENT, vdi=disk)[0] == 200
    xva = ask(pool, "GET", "/export", uuid=exported)[1]

    for name, content in (("vm.ova", whole), ("vm.ova", sparse(tmp_path)), ("vm.xva", xva)):
        vm = imported(pool, xenapi, name, content)
        (copy,) = disks_of(xenapi, vm)
        assert get(pool, vdi=copy)[1] == DISK
        xenapi.VM.destroy(vm)
        xenapi.VDI.destroy(copy)

    other = whole.replace(b"VirtualQuantity>2<", b"VirtualQuantity>8<")
    assert "vm.ovf is corrupt or was modified" in refused(pool, xenapi, "vm.ova", other)
    changed = before + tar_file("a.img", bytes(SIZE)) + END
    assert "checksum does not match the manifest" in refused(pool, xenapi, "vm.ova", changed)
    assert "a.img is missing" in refused(pool, xenapi, "vm.ova", before + END)
    assert "is truncated" in refused(pool, xenapi, "vm.ova", changed[:-SIZE])


def test_a_small_ova_cannot_expand_without_limit(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    """Its header says that zeros follow, which the archive leaves out."""
    packed = sparse(tmp_path)
    first = packed.index(b"a.img\0")
    header = bytearray(packed[first : first + 512])
    # GNU tar's format: the real size in base 256, and the checksum of the header.
    header[483:495] = b"\x80" + (1 << 62).to_bytes(11, "big")
    header[148:156] = b" " * 8
    header[148:156] = b"%06o\0 " % sum(header)
    endless = packed[:first] + bytes(header) + packed[first + 512 :]
    assert "exceeds the size of the SR" in refused(pool, xenapi, "vm.ova", endless)


def test_a_file_that_is_not_a_disk_image_is_refused_with_advice(
    pool: RunningPool, xenapi: Any
) -> None:
    packed = b"\x1f\x8b" + bytes(1_000)
    assert "unpack it first with gunzip" in refused(pool, xenapi, "debian.img.gz", packed)


def test_the_pools_own_addresses_are_not_requested(pool: RunningPool, xenapi: Any) -> None:
    for url in (f"{pool.server}/metrics", "http://[::ffff:7f00:1]/", "http://169.254.169.254/x"):
        assert "masters do not connect to it for users" in refused(pool, xenapi, "", b"", url=url)


def test_an_ova_preserves_the_hardware_identity(
    pool: RunningPool, xenapi: Any, make_vm: Any, tmp_path: Path
) -> None:
    identity = {
        "device-model": "q35",
        "machine-type": "pc-q35-6.0",
        "device-addresses": "chipset=q35 ports=12 vbd.2=05:00 vif.3=02:00",
        "timeoffset": "-7200",
        "localtime": "true",
    }
    original, file = make_vm("gaps", platform=identity), tmp_path / "gaps.ova"
    attach(xenapi, original, new_disk(xenapi), 2)
    network = xenapi.network.get_all()[0]
    for device in ("3", "1"):
        xenapi.VIF.create({"VM": original, "network": network, "device": device})
    vmpool(pool, "vm", "export", "gaps", str(file))
    vmpool(pool, "vm", "import", str(file), "--name", "gaps again")

    streamed = imported(pool, xenapi, file.name, file.read_bytes())
    for vm in (streamed, *xenapi.VM.get_by_name_label("gaps again")):
        record = xenapi.VM.get_record(vm)
        assert identity.items() <= record["platform"].items()
        assert [xenapi.VBD.get_userdevice(vbd) for vbd in record["VBDs"]] == ["2"]
        assert [xenapi.VIF.get_device(vif) for vif in record["VIFs"]] == ["1", "3"]
        (disk,) = disks_of(xenapi, vm)
        xenapi.VM.destroy(vm)
        xenapi.VDI.destroy(disk)


def test_both_importers_isolate_unknown_networks_and_keep_nics_disconnected(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    dmz = xenapi.network.create({"name_label": "dmz", "other_config": {"stands-for": "VLAN 66"}})
    nics = item(10, 8, Connection="VLAN 66", AutomaticAllocation="false")
    description = ovf(VM + nics + item(10, 9, Connection="wlan"))
    file = tmp_path / "vm.ova"
    file.write_bytes(tar_file("vm.ovf", description) + tar_file("a.img", DISK) + END)
    output = vmpool(pool, "vm", "import", str(file))
    assert "internal network" in " ".join(output.stderr.split())

    by_cli = xenapi.VM.get_by_uuid(output.stdout.strip())
    (wlan,) = xenapi.network.get_by_name_label("wlan")
    for vm in (by_cli, imported(pool, xenapi, file.name, file.read_bytes())):
        vifs = map(xenapi.VIF.get_record, xenapi.VM.get_VIFs(vm))
        assert [(x["network"], x["disconnected"]) for x in vifs] == [(dmz, True), (wlan, False)]
        (disk,) = disks_of(xenapi, vm)
        xenapi.VM.destroy(vm)
        xenapi.VDI.destroy(disk)
    for network in (dmz, wlan):
        xenapi.network.destroy(network)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_an_appliance_finds_its_properties_in_a_cd_drive(
    pool: RunningPool, xenapi: Any, tmp_path: Path, is_streamed: bool
) -> None:
    declared = '<Property ovf:key="secret" ovf:password="true" ovf:userConfigurable="true"/>'
    description = ovf(after=f"<ProductSection>{declared}</ProductSection>")
    package = tar_file("vm.ovf", description) + tar_file("a.img", DISK) + END
    disks = xenapi.VDI.get_all_records()
    if is_streamed:
        task = xenapi.task.create("Import", "")
        url = f"{pool.server}/import_file?session_id={pool.log_in()}&task_id={task}"
        headers = {OVF_PROPERTIES_HEADER: "secret=hunter%262"}
        urlopen(Request(url, package, headers, method="PUT")).close()
        (vm,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    else:
        (file := tmp_path / "vm.ova").write_bytes(package)
        done = vmpool(pool, "vm", "import", str(file), "--property=secret", stdin="hunter&2\r\n")
        vm = xenapi.VM.get_by_uuid(done.stdout.split()[-1])
    clone = xenapi.VM.clone(vm, "clone")
    xenapi.VM.start(clone, False, False)

    drives = {xenapi.VBD.get_device(x): xenapi.VBD.get_VDI(x) for x in xenapi.VM.get_VBDs(clone)}
    assert drives.keys() == {"xvda", "hdc"}
    xenapi.VM.hard_shutdown(clone)
    iso, document = pycdlib.PyCdlib(), io.BytesIO()
    iso.open_fp(io.BytesIO(get(pool, vdi=drives["hdc"])[1]))
    iso.get_file_from_iso_fp(document, joliet_path="/ovf-env.xml")
    assert b'oe:key="secret" oe:value="hunter&amp;2"' in document.getvalue()
    assert "hunter" not in vmpool(pool, "log", "export").stdout
    for each in (vm, clone):
        vmpool(pool, "vm", "destroy", each, "--disks", "--yes")
    assert_same_disks(xenapi, disks)


def test_an_exported_ova_does_not_repeat_the_address_on_an_old_seed_disk(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    data = b64encode(b"version: 2\nethernets: {eth0: {addresses: [192.0.2.10/24]}}\n").decode()
    network = xenapi.network.create({"name_label": "seeded", "other_config": {}})
    record = {"name_label": "old", "memory_static_max": str(256 << 20)}
    devices: Any = [{"virtual_size": str(1 << 20)}], [], [{"network": network}]
    original = xenapi.VM.install(NULL, record, *devices, {}, {"network_config": data})
    # Release 0.3.0 did not record the address.
    xenapi.VM.remove_from_other_config(original, "static-address")
    (seed,) = (x for x in xenapi.VM.get_VBDs(original) if xenapi.VBD.get_mode(x) == "RO")
    xenapi.VBD.set_other_config(seed, {"owner": "", "cloud-init": ""})
    vmpool(pool, "vm", "export", original, str(file := tmp_path / "old.ova"))
    xenapi.VM.start(original, False, False)

    by_cli = xenapi.VM.get_by_uuid(vmpool(pool, "vm", "import", str(file)).stdout.split()[-1])
    copies = by_cli, imported(pool, xenapi, file.name, file.read_bytes())
    for copy in copies:
        with pytest.raises(XenAPI.Failure, match=r"192\.0\.2\.10"):
            xenapi.VM.start(copy, False, False)
    xenapi.VM.hard_shutdown(original)
    for vm in (original, *copies):
        vmpool(pool, "vm", "destroy", vm, "--disks", "--yes")
    xenapi.network.destroy(network)
