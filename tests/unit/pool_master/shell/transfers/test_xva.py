"""XVA, XenServer's file format for VMs: valid files round-trip, and others are refused."""

import gzip
import io
import tarfile
from collections.abc import Buffer, Callable
from functools import partial
from typing import Any

import pytest

from pool_master.core.log import vtpm_events as ev_vtpm
from pool_master.core.schema.streaming import finish
from pool_master.shell.http.calls import WireValue
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.transfers.xva import build_export, collect_records
from pool_master.shell.transfers.xva_index import (
    IN_THREAD_BYTES_MAX,
    VMS_MAX,
    parse_index_async,
    read_index,
)
from shared.xenapi.compression import GZIP, ZSTD, create_compressor
from shared.xenapi.errors import ImportChecksumsFailed, ImportFailed
from shared.xenapi.refs import NULL, VtpmRef
from shared.xenapi.xva import (
    END,
    INDEX,
    PIECE_BYTES,
    XvaReader,
    piece_files,
    piece_numbers,
    tar_file,
)
from tests.support.facts import GIB, VM
from tests.support.storage import VDI, a_disk

ZEROES = bytes(PIECE_BYTES)


class Arriving(io.BytesIO):
    """A file that comes in small pieces."""

    def readinto1(self, place: Buffer, /) -> int:
        return super().readinto1(memoryview(place)[:100])


def arriving(data: bytes) -> XvaReader:
    return XvaReader(Arriving(data), len(data))


def test_the_index_contains_the_vm_its_disks_and_referenced_objects() -> None:
    export = build_export(finish(collect_records(a_disk(hosts=1).pool, [VM])))
    assert list(export.disks) == [VDI]

    (found,) = read_index(export.index)

    ((name, disk),) = found.vdis.items()
    assert (name, disk["virtual_size"]) == (export.disks[VDI], str(GIB))
    ((_, vbd),) = found.vbds.items()
    assert (vbd["VDI"], vbd["userdevice"]) == (name, "0")
    assert found.vm["name_label"]
    assert found.vm["VBDs"] == list(found.vbds)
    assert found.vm["affinity"] == NULL
    assert b"OpaqueRef:" not in export.index.replace(NULL.encode(), b"")


def test_an_iso_in_a_cd_drive_is_not_imported_as_a_disk() -> None:
    """XenServer describes it like a disk, but sends only disks."""
    snapshots = {
        "Ref:0": ("VM", {"name_label": "web"}),
        "Ref:1": ("VBD", {"VM": "Ref:0", "VDI": "Ref:2", "type": "CD"}),
        "Ref:2": ("VDI", {"name_label": "debian.iso"}),
    }
    objects: Any = [
        {"class": name, "id": ref, "snapshot": x} for ref, (name, x) in snapshots.items()
    ]
    (found,) = read_index(value_text({"version": {}, "objects": objects}).encode())
    assert (list(found.vbds), found.vdis) == (["Ref:1"], {})


@pytest.mark.parametrize(
    ("brand", "policy", "device", "counts"),
    [
        ("XenServer", "", "1", True),
        ("XenServer", "", "0", False),
        ("XenServer", "BIOS order", "1", False),
        ("vmpool", "", "1", False),
    ],
)
def test_a_boot_flag_counts_if_it_did_where_the_vm_comes_from(
    brand: str, policy: str, device: str, *, counts: bool
) -> None:
    snapshots = {
        "VM": {"PV_bootloader": "pygrub", "HVM_boot_policy": policy},
        "VBD": {"VM": "VM", "type": "Disk", "userdevice": device, "bootable": True},
    }
    objects: Any = [{"class": name, "id": name, "snapshot": x} for name, x in snapshots.items()]
    index = value_text({"version": {"product_brand": brand}, "objects": objects})
    (found,) = read_index(index.encode())
    assert ("boot-flags" in found.vm.get("platform", {})) == counts


def test_a_tpm_record_has_the_xenserver_format() -> None:
    """Its reader needs all these names, and takes what the TPM holds from the last."""
    made = ev_vtpm.VtpmCreated(vtpm=VtpmRef("OpaqueRef:1"), uuid="1", vm=VM, is_unique=False)
    pool = a_disk(made, hosts=1).pool
    (vtpm,) = pool.vtpms

    index = build_export(finish(collect_records(pool, [VM], {vtpm: (VM, "a2V5")}))).index

    for name in ("VM", "uuid", "is_unique", "is_protected", "content"):
        assert f"<name>vTPM'_{name}</name>".encode() in index
    assert [vm.vtpm for vm in read_index(index)] == ["a2V5"]
    assert [
        vm.vtpm for vm in read_index(build_export(finish(collect_records(pool, [VM]))).index)
    ] == [None]


def test_zero_pieces_are_omitted_except_for_the_first_and_last() -> None:
    assert piece_files("Ref:1", 0, ZEROES, is_last=False)
    assert not piece_files("Ref:1", 1, ZEROES, is_last=False)
    assert piece_files("Ref:1", 2, ZEROES, is_last=True)
    assert piece_files("Ref:1", 1, b"x" + ZEROES[1:], is_last=False)


def test_a_terabyte_hole_adds_nothing_to_the_archive() -> None:
    """Its end is in a piece that holds data."""
    size, hole_end = 2 * GIB * 1024, GIB * 1024 + 100

    def hole(offset: int) -> int:
        return hole_end - offset if PIECE_BYTES <= offset < hole_end else 0

    numbers = list(piece_numbers(size, hole))

    behind = hole_end // PIECE_BYTES
    assert numbers == [0, *range(behind, size // PIECE_BYTES)]
    assert list(piece_numbers(GIB, lambda offset: GIB - offset)) == [0, 1023]


def packed(compression: str, data: bytes) -> bytes:
    """As exports are: their end is a stream of its own."""
    parts = []
    for part in (data[:-9], data[-9:]):
        packer = create_compressor(compression)
        parts += [packer.compress(part), packer.flush()]
    return b"".join(parts)


@pytest.mark.parametrize("pack", [bytes, partial(packed, GZIP), partial(packed, ZSTD)])
def test_an_archive_is_a_tar_file_that_is_read_as_it_arrives(
    pack: Callable[[bytes], bytes],
) -> None:
    index = build_export(finish(collect_records(a_disk(hosts=1).pool, [VM]))).index
    data = tar_file(INDEX, index) + piece_files("Ref:1", 7, b"content", is_last=True) + END
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        assert tar.getnames() == [INDEX, "Ref:1/00000007", "Ref:1/00000007.checksum"]

    archive = arriving(pack(data + bytes(9_000)))

    assert read_index(archive.read_ova_xml())[0].vm["name_label"]
    assert list(archive.pieces()) == [("Ref:1", 7, b"content")]


def test_empty_pieces_from_xenserver_do_not_advance_the_offset() -> None:
    """It sends one when it has found only zeros for 5 s, and then reads on where it was."""
    numbers = [(0, b"first"), (3, b""), (5, b"fifth"), (9, b""), (12, b"last")]
    files = b"".join(tar_file(f"Ref:1/{number:08}", data) for number, data in numbers)
    found = [(place, data) for _, place, data in arriving(files + END).pieces()]
    assert found == [(0, b"first"), (4, b"fifth"), (10, b"last")]


def test_a_piece_with_a_wrong_checksum_is_rejected() -> None:
    piece = piece_files("Ref:1", 7, b"content", is_last=True)
    with pytest.raises(ImportChecksumsFailed):
        list(arriving(piece.replace(b"content", b"Content") + END).pieces())


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"x" * 2_000, id="no tar file"),
        pytest.param(tar_file("other", b""), id="another first file"),
        pytest.param(tar_file(INDEX, b"<value>text</value>"), id="an index of something else"),
        pytest.param(tar_file(INDEX, b"<value>")[:600], id="half an index"),
        pytest.param(gzip.compress(tar_file(INDEX, b"x"))[:40], id="half a compressed one"),
        pytest.param(b"\x28\xb5\x2f\xfd" + bytes(600), id="packed by zstd, and damaged"),
    ],
)
def test_a_file_that_is_not_an_xva_is_rejected(data: bytes) -> None:
    with pytest.raises(ImportFailed):
        read_index(arriving(data).read_ova_xml())


@pytest.mark.parametrize("data", [tar_file("../../etc/passwd", b"x"), tar_file("Ref:1/0", b"x")])
def test_an_archive_with_foreign_files_or_no_end_marker_is_rejected(data: bytes) -> None:
    with pytest.raises(ImportFailed):
        list(arriving(data).pieces())


def index_of(*names: str, filling: bytes = b"") -> bytes:
    objects: list[WireValue] = [
        {"class": "VM", "id": name, "snapshot": {"name_label": name}} for name in names
    ]
    index = value_text({"version": {"x": ["here"]}, "objects": objects}).encode()
    return index.replace(b"<value>here</value>", filling)


async def test_a_large_index_is_parsed_in_a_separate_process() -> None:
    large = index_of("a", "b", filling=b"<value/>" * (IN_THREAD_BYTES_MAX // 8))
    assert await parse_index_async(large) == read_index(large) == read_index(index_of("a", "b"))


@pytest.mark.parametrize(
    ("filling", "vms", "problem"),
    [
        (b"<value/>", 0, "describes no VM"),
        (b"<value/>", VMS_MAX + 1, "VMs, but the limit is"),
        (b"<", 1, "XML"),
    ],
)
async def test_an_invalid_large_index_is_rejected_like_a_small_one(
    filling: bytes, vms: int, problem: str
) -> None:
    large = index_of(*map(str, range(vms)), filling=filling * IN_THREAD_BYTES_MAX)
    with pytest.raises(ImportFailed, match=problem):
        await parse_index_async(large)


def test_a_vm_from_xenserver_gets_only_the_sleep_states_that_it_had() -> None:
    snapshot = {"name_label": "web", "platform": {"acpi_s4": "1"}}
    index: Any = {"version": {}, "objects": [{"class": "VM", "id": "Ref:0", "snapshot": snapshot}]}
    (found,) = read_index(value_text(index).encode())
    assert found.vm["platform"] == {"hardware-version": "3", "acpi_s4": "1"}


@pytest.mark.parametrize("brand", ["XCP-ng", "vmpool"])
def test_only_another_products_windows_gets_new_hardware(brand: str) -> None:
    platform = {"viridian": "true", "timeoffset": "3600"}
    snapshot = {"platform": platform, "HVM_boot_params": {"firmware": "uefi"}}
    objects = [{"class": "VM", "id": "Ref:0", "snapshot": snapshot}]
    index: Any = {"version": {"product_brand": brand}, "objects": objects}
    (found,) = read_index(value_text(index).encode())
    assert platform.items() <= found.vm["platform"].items()
    assert ("localtime" in found.vm["platform"]) == ("NVRAM" in found.vm) == (brand != "vmpool")
