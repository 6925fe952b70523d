"""The pool in which the cells run, and direct access to the content of its disks and TPMs."""

import base64
import errno
import gc
import io
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest
import XenAPI
from msgspec.structs import replace

from host_agent.shell.simulated.images import IMAGE_PREFIX, SimulatedImages
from host_agent.shell.simulated.machine_wide import images_directory, open_disks
from host_agent.shell.simulated.storage import MARKER, SimulatedDisk, marker_uuid, read_content
from shared.protocol.codec import decode, encode
from shared.protocol.messages import DomainState
from shared.protocol.requests.found_domains import FoundDisk, FoundDomain
from shared.storage.luns import Lun
from tests.e2e.operation_matrix import hosts
from tests.e2e.operation_matrix.table import Storage
from tests.support.cli import environment
from tests.support.pool import until
from tests.support.scripted_san import PoolWithSan, changing
from vmpool.cli.app import main

MIB: Final = 1 << 20
DISK_BYTES: Final = 4 * MIB
MEMORY_BYTES: Final = 96 * MIB
BLOCK_BYTES: Final = 512
# No command of a cell copies more than a few MiB.
TIMEOUT_S: Final = float(os.environ.get("VMPOOL_MATRIX_TIMEOUT_S", "120"))
NULL: Final = "OpaqueRef:NULL"

# The blocks of a disk that are not zero, without their trailing zeros, by offset.
Blocks = dict[int, bytes]


class MatrixPool(PoolWithSan):
    """Two simulated hosts with local storage, and at most one shared SR.

    Attributes:
        api: A session with the pool.
        hosts_by_name: The references of host1, on which each cell begins, and host2.
        local_srs: The reference of each host's local SR, by the host's name.
        directory: The directory for further SRs and files.
    """

    program = hosts.__name__
    is_simulated = True
    api: Any

    def __init__(self, directory: Path, **options: str) -> None:
        super().__init__(directory, **options)
        self.directory = directory
        self.hosts_by_name: dict[str, str] = {}
        self.local_srs: dict[str, str] = {}
        self.library = self.default_sr = ""
        self._storage = Storage.LOCAL
        self._own_srs: set[str] = set()
        self._key_prefixes: dict[str, str] = {}
        self._fabric = self.data / "fabric"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the pool during the block."""
        with ExitStack() as stack:
            stack.callback(self.kill_all)
            self.start()
            self.api = api = stack.enter_context(self.session())
            names = {ref: x["name_label"] for ref, x in api.host.get_all_records().items()}
            self.hosts_by_name = {name: ref for ref, name in names.items()}
            for pbd in api.PBD.get_all_records().values():
                if api.SR.get_type(pbd["SR"]) != "iso":
                    self.local_srs[names[pbd["host"]]] = pbd["SR"]
                elif names[pbd["host"]] == "host1":
                    self.library = pbd["SR"]
            self._own_srs = {*api.SR.get_all()}
            self._set_default_sr(self.local_srs["host1"])
            yield
            self.stop()

    def command(self, *words: object) -> subprocess.CompletedProcess[str]:
        """Run a `vmpool` command, which may fail, in this process. That halves the cells' CPU time.

        A command that exceeds TIMEOUT_S is interrupted, as with Ctrl-C.
        """
        argv, output, errors = list(map(str, words)), io.StringIO(), io.StringIO()
        interrupt = (threading.get_ident(), signal.SIGINT)
        timer = threading.Timer(TIMEOUT_S, signal.pthread_kill, interrupt)
        with ExitStack() as stack:
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            patch.setattr(os, "environ", environment(self.data))
            patch.setattr(gc, "freeze", lambda: None)
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
            stack.enter_context(redirect_stdout(output))
            stack.enter_context(redirect_stderr(errors))
            stack.callback(signal.signal, signal.SIGINT, signal.getsignal(signal.SIGINT))
            signal.signal(signal.SIGINT, signal.default_int_handler)
            stack.callback(timer.cancel)
            timer.start()
            end = stack.enter_context(pytest.raises(SystemExit))
            main(argv)
        code = int(end.value.code or 0)
        return subprocess.CompletedProcess(argv, code, output.getvalue(), errors.getvalue())

    def use_storage(self, storage: Storage) -> None:
        """Make an SR of this type the default SR, and the only shared one."""
        if storage is self._storage:
            return
        self._set_default_sr(self.local_srs["host1"])
        self._forget_added_srs()
        self._storage, name = storage, uuid4().hex
        with changing(self.san_file) as san:
            san.luns[name] = Lun(scsi_id=name, size=hosts.SR_SIZE)
        types = {
            Storage.DIRECTORY: ("file", {"location": str(self.directory / name)}),
            Storage.LVM: ("lvmohba", {"SCSIid": name}),
            Storage.CEPH: ("rbd", {"hosts": "192.0.2.200", "pool": name}),
        }
        if storage in types:
            self._set_default_sr(self._create_sr(*types[storage], is_shared=True))

    def other_sr(self) -> str:
        """Return an SR of host1 that is not the default SR, and create one if necessary."""
        if self._storage is not Storage.LOCAL:
            return self.local_srs["host1"]
        location = {"location": str(self.directory / uuid4().hex)}
        return self._create_sr("file", location, is_shared=False)

    def _create_sr(self, kind: str, device_config: dict[str, str], *, is_shared: bool) -> str:
        arguments: Any = (device_config, "0", kind, "", kind, "user", is_shared, {})
        return str(self.api.SR.create(self.hosts_by_name["host1"], *arguments))

    def _set_default_sr(self, sr: str) -> None:
        self.default_sr = sr
        self.api.pool.set_default_SR(self.api.pool.get_all()[0], sr)

    def _forget_added_srs(self) -> None:
        for sr in {*self.api.SR.get_all()} - {*self._own_srs, self.default_sr}:
            for pbd in self.api.SR.get_PBDs(sr):
                self.api.PBD.unplug(pbd)
            self.api.SR.forget(sr)

    def clear(self) -> None:
        """Delete everything that a cell has created, also after it has failed."""
        api = self.api
        if api.pool.get_backup_schedules(api.pool.get_all()[0]):
            api.pool.set_backup_schedule(api.pool.get_all()[0], {})
        until(self._delete_objects, what="the pool is empty", timeout_s=TIMEOUT_S)
        self._forget_added_srs()
        for host, record in api.host.get_all_records().items():
            if not record["enabled"]:
                api.host.enable(host)

    def _delete_objects(self) -> bool:
        """Try to delete all VMs and disks except ISO images, and return whether none was left."""
        api = self.api
        tasks = api.task.get_all_records_where('field "status" = "pending"')
        steps = [(api.task.cancel, x) for x, task in tasks.items() if "evac" in task["name_label"]]
        for vm, record in self.vms().items():
            if record["replication"]:
                steps.append((lambda x: api.VM.stop_replication(x, True), vm))
            if record["power_state"] != "Halted":
                steps.append((api.VM.hard_shutdown, vm))
            steps.append((lambda x: api.VM.uninstall(x, api.VM.get_uninstalled_objects(x)), vm))
        disks = api.VDI.get_all_records_where(f'not (field "SR" = "{self.library}")')
        steps += [(api.VDI.destroy, x) for x, vdi in disks.items() if vdi["managed"] and not steps]
        for call, ref in steps:
            with suppress(XenAPI.Failure):  # The object is busy, or an earlier step has deleted it.
                call(ref)
        return not (steps or disks)

    def vms(self) -> dict[str, Any]:
        """Return the records of all VMs, snapshots and templates that the pool did not create."""
        query = 'field "is_control_domain" = "false" and field "is_default_template" = "false"'
        return dict(self.api.VM.get_all_records_where(query))

    def _key(self, vdi: str) -> str:
        """Return the key of a disk's image in the simulated storage."""
        record = self.api.VDI.get_record(vdi)
        if (sr := record["SR"]) not in self._key_prefixes:
            uuid, stored = self.api.SR.get_uuid(sr), open_disks(self._fabric).items()
            (marker,) = (
                key for key, x in stored if key.endswith(MARKER) and marker_uuid(x) == uuid
            )
            self._key_prefixes[sr] = marker.removesuffix(MARKER)
        return f"{self._key_prefixes[sr]}{record['location']}"

    def read_disk(self, vdi: str) -> Blocks:
        """Return a disk's content, as it is stored in its SR."""
        content = read_content(open_disks(self._fabric), self._key(vdi))
        if not content.startswith(IMAGE_PREFIX):
            return {0: content.encode()} if content else {}
        return read_blocks(images_directory(self._fabric) / content.removeprefix(IMAGE_PREFIX))

    def write_disks(self, vm: str, writes: dict[str, Blocks]) -> None:
        """Write to the VDIs of a halted VM on behalf of its guest, which runs for a moment.

        The pool knows that the disks of a VM do not change unless it runs.
        """
        self.api.VM.start_on(vm, self.hosts_by_name["host1"], False, False)
        for vdi, blocks in writes.items():
            self._write_disk(vdi, blocks)
        self.api.VM.hard_shutdown(vm)

    def _write_disk(self, vdi: str, blocks: Blocks) -> None:
        disks, key = open_disks(self._fabric), self._key(vdi)
        disk, images = decode(disks[key], SimulatedDisk), images_directory(self._fabric)
        content, path = SimulatedImages(images).create(uuid4().hex, disk.size)
        write_blocks(path, self.read_disk(vdi) | blocks)
        disks[key] = encode(replace(disk, content=content))

    def read_tpm(self, vtpm: str) -> bytes:
        """Return a value that identifies the state of a TPM."""
        return base64.b64decode(self.api.VTPM.get_contents(vtpm))

    def write_tpm(self, vtpm: str) -> None:
        """Give the TPM of a halted VM a state that no other TPM has, by its next start."""
        self.api.VTPM.set_contents(vtpm, base64.b64encode(uuid4().bytes).decode())

    def start_foreign_domain(self, name: str) -> None:
        """Start a domain with one disk on host1, without the pool."""
        uuid, directory = str(uuid4()), self.directory / uuid4().hex
        image = SimulatedDisk(size=DISK_BYTES, format="qcow2")
        open_disks(self._fabric)[f"host1:{directory}|disk.qcow2"] = encode(image)
        source = f"{directory}/disk.qcow2"
        domain = FoundDomain(
            uuid=uuid,
            name=name,
            state=DomainState.RUNNING,
            memory_max=MEMORY_BYTES,
            memory=MEMORY_BYTES,
            vcpus_max=1,
            vcpus=1,
            disks=(FoundDisk(device="vda", source=source, format="qcow2", size=DISK_BYTES),),
        )
        hosts.foreign_domains(self._fabric)[uuid] = encode(domain)


class RealMatrixPool(MatrixPool):
    """Two lab hosts with QEMU. Their guests have no operating system."""

    is_simulated = False

    def _image(self, vdi: str) -> tuple[Path, str]:
        record = self.api.VDI.get_record(vdi)
        pbd = self.api.SR.get_PBDs(record["SR"])[0]
        path = Path(self.api.PBD.get_device_config(pbd)["location"], record["location"])
        return path, "qcow2" if path.suffix == ".qcow2" else "raw"

    def read_disk(self, vdi: str) -> Blocks:
        (path, image_format), raw = self._image(vdi), self.directory / "read.raw"
        _run("qemu-img", "convert", "-U", "-f", image_format, "-O", "raw", path, raw)
        return read_blocks(raw)

    def write_disks(self, vm: str, writes: dict[str, Blocks]) -> None:
        """Write before the guest runs, because QEMU locks its images."""
        until(self._is_idle, what="no merge is in progress", timeout_s=TIMEOUT_S)
        for vdi, blocks in writes.items():
            self._write_disk(vdi, blocks)
        super().write_disks(vm, {})

    def _is_idle(self) -> bool:
        return not any(x["current_operations"] for x in self.api.VDI.get_all_records().values())

    def _write_disk(self, vdi: str, blocks: Blocks) -> None:
        (path, image_format), block = self._image(vdi), self.directory / "block"
        for offset, data in blocks.items():
            block.write_bytes(data.ljust(BLOCK_BYTES, b"\0"))
            write = f"write -s {block} {offset} {BLOCK_BYTES}"
            _run("qemu-io", "-f", image_format, "-c", write, path)

    def read_tpm(self, vtpm: str) -> bytes:
        """Return the TPM's three primary seeds. The rest of its state changes at each start."""
        seeds = re.search(rb"(?:\0\x40.{64}){3}", super().read_tpm(vtpm), re.DOTALL)
        return seeds[0] if seeds else b""

    def write_tpm(self, vtpm: str) -> None:
        self.api.VTPM.set_contents(vtpm, "")

    def start_foreign_domain(self, name: str) -> None:
        import libvirt

        from deploy.lab.hosts import Lab

        disk = self.directory / uuid4().hex / "disk.qcow2"
        disk.parent.mkdir()
        _run("qemu-img", "create", "-f", "qcow2", disk, DISK_BYTES)
        connection = libvirt.open(Lab.open(self.data / "lab").hosts[0].migrate_uri)
        connection.createXML(
            f"""<domain type='qemu'><name>{name}</name><memory unit='b'>{MEMORY_BYTES}</memory>
            <os><type>hvm</type></os><features><acpi/></features><devices>
            <disk type='file'><driver type='qcow2' cache='none'/><source file='{disk}'/>
            <target dev='vda'/></disk></devices></domain>"""
        )
        connection.close()


def _run(program: str, *arguments: object) -> None:
    argv = [shutil.which(program) or program, *map(str, arguments)]
    subprocess.run(argv, check=True, capture_output=True, timeout=TIMEOUT_S)


def write_blocks(path: Path, blocks: Blocks) -> None:
    """Write blocks into a raw image."""
    with path.open("r+b") as file:
        for offset, data in blocks.items():
            os.pwrite(file.fileno(), data, offset)


def read_blocks(path: Path) -> Blocks:
    """Return the content of a raw image, without reading its holes."""
    blocks, end = {}, 0
    with path.open("rb") as file:
        while (start := _next_data(file.fileno(), end)) is not None:
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            assert end - start <= 64 * MIB, f"{path} is no longer sparse"
            data = os.pread(file.fileno(), end - start, start)
            for at in range(0, len(data.rstrip(b"\0")), BLOCK_BYTES):
                if block := data[at : at + BLOCK_BYTES].rstrip(b"\0"):
                    blocks[start + at] = block
    return blocks


def _next_data(descriptor: int, offset: int) -> int | None:
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return None
