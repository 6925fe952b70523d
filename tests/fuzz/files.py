"""Fuzz targets for untrusted input: VM archives, backup stores and join requests."""

import io
import json
import random
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.transfers.ovf import OvfDisk, OvfVm, render_ovf
from pool_master.shell.transfers.xva_index import read_index
from shared.images.chains import resolve_chain
from shared.storage.disk_images import ImageError, read_image_header
from shared.xenapi.errors import XenApiError
from shared.xenapi.xva import END, INDEX, XvaReader, piece_files, tar_file
from tests.fuzz.inputs import damaged, json_value, text, value_of
from tests.unit.shared.storage.image_headers import overlay
from vmpool.backup.store.description import DESCRIPTION
from vmpool.backup.store.directory import Store
from vmpool.cli.disks.ovf_package import open_package
from vmpool.client.errors import ClientError
from vmpool.client.input_file import InputFile
from vmpool.machine.config.machine_files import Identity, machine_files
from vmpool.machine.config.plan import DeployError, Machine, admit, new_plan
from vmpool.machine.joining.messages import JoinRequest, JoinToken, MemberRequest
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import handle_join, handle_member_request

IMAGES: Final = tuple(f"0f8a3c52-64de-4b0f-9d3e-2a7b1c9e5f0{number}.qcow2" for number in range(3))
SECRET: Final = "secret.qcow2"
MADE: Final = "2026-12-20T02-00-00Z"
MEMBERS: Final = ("platform", "is_a_snapshot", "VM", "VDI", "SR", "name_label", "VBDs")
OVF: Final = OvfVm(
    name="vm",
    vcpus=1,
    memory=1 << 30,
    disks=(OvfDisk(file="disk.vmdk", capacity=1 << 20),),
    networks=("lan",),
)


def import_anything(chance: random.Random) -> None:
    """Send a VM's archive to the master: it describes a VM, or is refused."""
    objects = [
        {
            "class": chance.choice(("VM", "VBD", "VDI", "VIF", "network", text(chance))),
            "id": chance.choice(("Ref:0", "Ref:1", text(chance))),
            "snapshot": {
                chance.choice(MEMBERS): chance.choice(("Ref:0", json_value(chance)))
                for _ in range(3)
            },
        }
        for _ in range(chance.randrange(5))
    ]
    described: dict[str, Any] = {"version": {}, "objects": objects}
    if chance.random() < 0.2:
        described = {"version": json_value(chance), "objects": json_value(chance)}
    archive = tar_file(INDEX, value_text(described).encode("utf-8", "replace"))
    archive += piece_files("Ref:2", 0, b"x" * 1_000, is_last=True) + END
    if chance.random() < 0.5:
        archive = damaged(chance, archive)

    with suppress(XenApiError):
        arriving = XvaReader(io.BytesIO(archive), len(archive))
        read_index(arriving.read_ova_xml())
        for _, _, data in arriving.pieces():
            assert len(data) <= 1 << 20


def open_anything(chance: random.Random) -> None:
    """Open an appliance's file, and an image's header."""
    described = render_ovf(OVF).encode()
    described = damaged(chance, described) if chance.random() < 0.9 else described
    archive = tar_file("vm.ovf", described) + tar_file("disk.vmdk", b"KDMV" * 300) + END
    if chance.random() < 0.2:
        archive = damaged(chance, archive)
    with suppress(ClientError):
        given = InputFile("vm.ova", io.BytesIO(archive), archive, len(archive))
        with open_package(given) as package:
            for disk in (disk for vm in package.vms for disk in vm.disks):
                with package.disk_file(disk) as found:
                    found.input.file.read()
    image = chance.choice((b"QFI\xfb", b"KDMV", b"conectix", b"vhdxfile")) + chance.randbytes(600)
    with suppress(ImageError):
        read_image_header(lambda at, length: image[at : at + length], len(image))


def read_anything(chance: random.Random) -> None:
    """Read backups in a folder to which others may write: none leads out of it."""
    with TemporaryDirectory() as name:
        folder = Path(name) / "backups"
        store = Store(folder)
        store.initialize()
        place = folder / "vm" / MADE
        place.mkdir(parents=True)
        backup = {
            "vm": text(chance, ("vm",)),
            "name": "vm",
            "made": text(chance, (MADE,)),
            "record": {},
            "disks": [{"vdi": text(chance, ("disk",)), "name": "", "size": 1, "snapshot": ""}],
        }
        data = msgspec.json.encode(backup)
        (place / DESCRIPTION).write_bytes(damaged(chance, data) if chance.random() < 0.2 else data)
        with suppress(ClientError):
            for found in store.backups():
                assert found.created_at.tzinfo
                for each in found.disks:
                    assert store.image(found, each).resolve().parent == place.resolve()


def store_anything(chance: random.Random) -> None:
    """Write to an SR what looks like images: a host opens those in the SR's folder, and nothing else."""
    with TemporaryDirectory() as name:
        folder = Path(name) / "sr"
        folder.mkdir()
        (Path(name) / SECRET).write_bytes(overlay("", ""))
        for image in IMAGES:
            below = chance.choice((*IMAGES, "", f"../{SECRET}", text(chance)))
            header = overlay(below, chance.choice(("qcow2", "raw", text(chance))))
            if chance.random() < 0.1:
                (folder / image).symlink_to(f"../{SECRET}")
            else:
                data = damaged(chance, header) if chance.random() < 0.3 else header
                (folder / image).write_bytes(data)
        with suppress(XenApiError, FileNotFoundError):
            for opened in resolve_chain(
                folder / IMAGES[0], "qcow2", chance.choice(((), IMAGES[1:]))
            ):
                assert opened.resolve().parent == folder.resolve()


@cache
def _plan() -> tuple[TemporaryDirectory[str], PlanStore, str]:
    folder = TemporaryDirectory()
    first, identity = Machine(name="n1", address="10.0.0.1"), Identity.new()
    plan = admit(new_plan("lab", 1), first)
    for path, content in machine_files(plan, first, identity, {}).items():
        file = Path(folder.name) / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return folder, PlanStore(Path(folder.name)), first.uuid


def join_anything(chance: random.Random) -> None:
    """Ask a master to let a machine in, without a token: it stays out."""
    _, store, member = _plan()
    known = (member, "n1", "10.0.0.2")
    kind, work = chance.choice(((JoinRequest, handle_join), (MemberRequest, handle_member_request)))
    body = msgspec.json.encode(value_of(chance, kind, known))
    if chance.random() < 0.2:
        body = damaged(chance, body)
    before = store.read()
    with suppress(DeployError, msgspec.MsgspecError):
        work(store, body, text(chance))
        raise AssertionError("let in without a token")
    assert store.read() == before
    with suppress(DeployError):
        JoinToken.parse(json.dumps(json_value(chance)))
