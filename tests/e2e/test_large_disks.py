"""A sparse disk of 4 TiB is replicated, backed up and restored, on hosts with real QEMU."""

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.maintenance import target_of
from tests.e2e.replicated_vms import introduce
from tests.e2e.sdk.transfers import MIB, attach, get, new_disk, put
from tests.support.cli import json_output, vmpool
from tests.support.pool import RunningPool, running_pool
from tests.support.vms import halted_vm
from tests.support.vsphere.imports import Importer
from tests.support.vsphere.server import needs_vsphere, running_vsphere
from vmpool.client.pool_client import open_client

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None,
        reason="an embedded QEMU driver needs root and qemu-system-x86_64",
    ),
]
TIB: Final = 1 << 40
SIZE: Final = 4 * TIB
# The writes of a guest, as commands of qemu-io. They cross the limits of VHD and of 32-bit sectors.
FIRST: Final = (
    *("write -P 1 0 1M", f"write -P 2 {(2040 << 30) - MIB} 2M", f"write -P 3 {2 * TIB - MIB} 2M"),
    *(f"write -P 4 {3 * TIB} 32M", f"write -P 5 {SIZE - MIB} 1M"),
)
SECOND: Final = (
    *(f"write -P 6 {2 * TIB} 64k", f"write -z -u {3 * TIB + MIB} 30M"),
    f"write -P 7 {SIZE - 2 * MIB} 1088k",
)


@contextmanager
def qemu_pool(hosts: int) -> Iterator[RunningPool]:
    # Use a short directory name, because the path of QEMU's socket is limited to 107 characters.
    with (
        tempfile.TemporaryDirectory(prefix="v") as directory,
        running_pool(Path(directory), hosts=hosts, hypervisor="embed") as pool,
    ):
        yield pool


@pytest.fixture(scope="module")
def pool() -> Iterator[RunningPool]:
    with qemu_pool(2) as running:
        yield running


def qemu(*arguments: str | Path) -> str:
    return subprocess.run(arguments, check=True, capture_output=True, text=True).stdout


def allocated_ranges(image: Path) -> list[tuple[int, int]]:
    """Return the start and the end of each range of a disk that holds data."""
    ranges = list[tuple[int, int]]()
    for extent in json.loads(qemu("qemu-img", "map", "--output=json", image)):
        if extent["data"]:
            start, end = extent["start"], extent["start"] + extent["length"]
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == start else start, end))
    return ranges


class LargeVm:
    """A VM with a disk of 4 TiB, and a local image with the content that the disk must have."""

    def __init__(self, pool: RunningPool, xenapi: Any, vm: str, directory: Path, sr: str) -> None:
        self.pool, self.vm, self.directory = pool, vm, directory
        self.disk, self.expected = new_disk(xenapi, SIZE, sr), directory / "expected.qcow2"
        attach(xenapi, vm, self.disk)
        qemu("qemu-img", "create", "-f", "qcow2", self.expected, str(SIZE))

    def write(self, commands: tuple[str, ...]) -> None:
        """Make the same writes to the image and, with a delta from QEMU, to the disk."""
        delta = self.directory / "delta.qcow2"
        qemu("qemu-img", "create", "-f", "qcow2", delta, str(SIZE))
        for image in (self.expected, delta):
            qemu("qemu-io", *(f"-c{command}" for command in commands), image)
        assert put(self.pool, delta.read_bytes(), vdi=self.disk, format="qcow2-delta") == (200, b"")

    def assert_same(self, pool: RunningPool, xenapi: Any, copy: str) -> None:
        """Compare the allocated ranges and the content of the VM `copy` with the local image."""
        (vbd,) = xenapi.VM.get_VBDs(copy)
        status, content = get(pool, vdi=xenapi.VBD.get_VDI(vbd), format="qcow2")
        assert status == 200, content
        (exported := self.directory / "exported.qcow2").write_bytes(content)
        assert allocated_ranges(exported) == allocated_ranges(self.expected)
        qemu("qemu-img", "compare", exported, self.expected)


def local_sr(xenapi: Any, host: str, directory: Path) -> str:
    arguments: Any = ("0", directory.name, "", "file", "user", False, {})
    return str(xenapi.SR.create(host, {"location": str(directory)}, *arguments))


@pytest.fixture
def large(pool: RunningPool, xenapi: Any, hosts: dict[str, str], tmp_path: Path) -> LargeVm:
    sr = local_sr(xenapi, hosts["host1"], tmp_path / "source")
    return LargeVm(pool, xenapi, halted_vm(xenapi, tmp_path.name), tmp_path, sr)


def test_a_disk_of_4_tib_is_replicated_to_another_host(
    pool: RunningPool, xenapi: Any, hosts: dict[str, str], large: LargeVm
) -> None:
    sr = local_sr(xenapi, hosts["host2"], large.directory / "replicas")
    for writes in (FIRST, SECOND):
        large.write(writes)
        xenapi.VM.start(large.vm, False, False)
        vmpool(pool, "vm", "replicate", large.vm, "--to", "host2", "--wait")
        xenapi.VM.hard_shutdown(large.vm)
        vms, vdis = xenapi.VM.get_all_records(), xenapi.SR.get_VDIs(sr)
        replicas = [x["VM"] for x in xenapi.VBD.get_all_records().values() if x["VDI"] in vdis]
        large.assert_same(pool, xenapi, max(replicas, key=lambda x: vms[x]["snapshot_time"]))

    accepted = json_output(pool, "audit", "--type", "StorageOperationAccepted")
    transfers = [json.loads(event["detail"]).get("arguments", {}) for event in accepted]
    deltas = [x["content"] for x in transfers if {"base", "content"} <= {*x}]
    assert deltas[-1:] == ["qcow2-delta"], "the second replica was incremental"


def test_a_disk_of_4_tib_is_replicated_to_another_pool(
    pool: RunningPool, xenapi: Any, large: LargeVm
) -> None:
    with qemu_pool(1) as vault, vault.session() as there:
        introduce(pool, "home", vault, "vault")
        for writes, sent_mib in ((FIRST, range(38, 48)), (SECOND, range(1, 3))):
            large.write(writes)
            vmpool(pool, "vm", "replicate", large.vm, "--to", "pool:vault", "--every", "1h")
            vmpool(pool, "site", "run-jobs", "--once")
            state = xenapi.VM.get_site_replication(large.vm)
            assert state["state"] == "ok", state
            assert int(state["size"]) // MIB in sent_mib
            held = there.VM.get_by_uuid(xenapi.VM.get_uuid(large.vm))
            large.assert_same(
                vault, there, max(there.VM.get_snapshots(held), key=there.VM.get_snapshot_time)
            )


def test_a_disk_of_4_tib_is_backed_up_and_restored(
    pool: RunningPool, xenapi: Any, large: LargeVm, tmp_path: Path
) -> None:
    store, name = str(tmp_path / "backups"), xenapi.VM.get_name_label(large.vm)
    for writes, new, stored_mib in ((FIRST, ["--new"], range(38, 40)), (SECOND, [], range(1, 3))):
        large.write(writes)
        (backup,) = json_output(pool, "backup", "run", "--vm", name, "--to", store, *new)["backups"]
        (image,) = Path(backup["location"]).glob("*.qcow2")
        assert image.stat().st_size // MIB in stored_mib
        copy = json_output(pool, "backup", "restore", name, "--from", store, "--name", "copy")[
            "ref"
        ]
        large.assert_same(pool, xenapi, copy)


@needs_vsphere
@pytest.mark.parametrize("reader", ["curl", "file"])
def test_a_disk_of_3_tib_arrives_from_vmware_in_passes(
    pool: RunningPool, tmp_path: Path, reader: str
) -> None:
    with running_vsphere(tmp_path) as server, open_client(target_of(pool)) as client:
        server.add_disk(3 * TIB)
        server.add_disk(5 * MIB + 1024)
        # One answer of the server lists fewer changes.
        server.send(do="remove NIC", settings={"writes": 120, "writeBytes": 4096})
        user = Importer(server, client, tmp_path, pool.data)
        user.plan(reader="file")  # A full pass over HTTPS would also read all holes.
        assert user.run("copy")["full_disks"] == 2
        user.plan(reader=reader)
        assert [user.run(x)["full_disks"] for x in ("copy", "cutover")] == [0, 0]
        client.call("VM.hard_shutdown", vm := user.vms()[0]["ref"])
        assert user.has_content(vm, server.images["web"])
