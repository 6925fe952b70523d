"""Parses the index of an XVA (ova.xml), which contains XenServer's records of the VMs.

For a large index, a master runs this module as a sandboxed process (sandbox.py).
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec
from msgspec import Struct

from pool_master.shell.http.calls import WireError
from pool_master.shell.http.xmlrpc import parse_value
from pool_master.shell.transfers.ovf import foreign_platform
from pool_master.shell.transfers.sandbox import parse_description_async, serve_parser
from shared.protocol.codec import DecodeError, decode, encode, from_plain
from shared.xenapi.boot_entries import default_boot_entries
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import ImportFailed
from shared.xenapi.product import PRODUCT
from shared.xenapi.virtual_hardware import BOOT_FLAGS, EFI_VARIABLES, is_pygrub
from shared.xenapi.xva import INDEX

# A larger index is parsed in a separate process, because a thread would slow down the event loop.
IN_THREAD_BYTES_MAX: Final = 512 * 1024
VMS_MAX: Final = 10_000
VM_BYTES_MAX: Final = 4 * 1024 * 1024

VTPM: Final = "vTPM'_"
# A key in VM records that only vmpool uses. XenServer ignores it.
WAS_SUSPENDED: Final = "was_suspended"
Record = dict[str, Any]

_thread_lock: Final = asyncio.Lock()


async def parse_index_async(index: bytes) -> list[VmImport]:
    """Return the VMs in an XVA index, without blocking the event loop.

    Raises:
        ImportFailed: the index is invalid, describes no VM, or exceeds a limit.
    """
    if len(index) <= IN_THREAD_BYTES_MAX:
        async with _thread_lock:
            return await asyncio.to_thread(read_index, index)
    found = await parse_description_async(__name__, INDEX, index)
    return [decode(vm, VmImport) for vm in decode(found, list[bytes])]


def _encode_vms(imports: list[VmImport]) -> list[bytes]:
    """Encode each VM for the parent process, enforcing the limits on number and size."""
    if len(imports) > VMS_MAX:
        raise ImportFailed(f"the archive contains {len(imports)} VMs, but the limit is {VMS_MAX}")
    vms = [encode(vm) for vm in imports]
    if len(max(vms, key=len)) > VM_BYTES_MAX:
        raise ImportFailed(f"the description of a VM in {INDEX} is too large")
    return vms


@dataclass(frozen=True, slots=True)
class VmImport:
    """The records of one VM in an XVA. The dictionaries are keyed by ID in the archive.

    Attributes:
        vtpm: the state of the VM's TPM, or None if it has no TPM.
        was_suspended: the VM was suspended when it was exported.
    """

    vm: Record
    vbds: dict[str, Record] = field(default_factory=dict)
    vdis: dict[str, Record] = field(default_factory=dict)
    vifs: dict[str, Record] = field(default_factory=dict)
    networks: dict[str, Record] = field(default_factory=dict)
    vtpm: str | None = None
    was_suspended: bool = False


class _Object(Struct, frozen=True):
    class_name: str = msgspec.field(name="class")
    id: str
    snapshot: Record


class _Links(Struct, frozen=True):
    """The record fields that this module reads. The API validates the others later."""

    VM: str = ""
    VDI: str = ""
    platform: dict[str, Any] = {}
    HVM_boot_params: dict[str, Any] = {}
    NVRAM: dict[str, Any] = {}


class _Index(Struct, frozen=True):
    objects: list[_Object]
    version: Record = {}


def read_index(data: bytes) -> list[VmImport]:
    """Parse an XVA index, and return its VMs.

    Snapshots are skipped, unless the index contains only snapshots. A VM from another product gets
    the hardware of `foreign_platform`.

    Raises:
        ImportFailed: the index is invalid or describes no VM.
    """
    tables: dict[str, dict[str, Record]] = {}
    try:
        index = from_plain(parse_value(data), _Index)
        for each in index.objects:
            from_plain(each.snapshot, _Links)
    except (WireError, DecodeError) as error:
        raise ImportFailed(f"{INDEX} is not a valid XVA index: {error}") from error
    for each in index.objects:
        tables.setdefault(each.class_name, {})[each.id] = each.snapshot
    vms = tables.get("VM", {})
    if not vms:
        raise ImportFailed(f"{INDEX} describes no VM")
    is_from_vmpool = index.version.get("product_brand") == PRODUCT["product_brand"]
    selected = {ref: vm for ref, vm in vms.items() if not vm.get("is_a_snapshot")} or vms
    imports = [_build_import(tables, ref, vm) for ref, vm in selected.items()]
    if is_from_vmpool:
        return imports
    return [replace(x, vm=_adapt_xen_vm(x.vm, x.vbds.values())) for x in imports]


def _build_import(tables: Mapping[str, Mapping[str, Record]], ref: str, vm: Record) -> VmImport:
    """Collect the records that belong to the VM with the archive ID `ref`."""

    def devices(name: str, member: str = "VM") -> dict[str, Record]:
        return {key: x for key, x in tables.get(name, {}).items() if x.get(member) == ref}

    vbds = devices("VBD")
    # XenServer also lists the ISO image in a CD drive, but the archive does not contain its data.
    used = {vbd.get("VDI") for vbd in vbds.values() if vbd.get("type") != "CD"}
    vtpms = [*devices("VTPM", f"{VTPM}VM").values()]
    return VmImport(
        vm=vm,
        vbds=vbds,
        vdis={key: x for key, x in tables.get("VDI", {}).items() if key in used},
        vifs=devices("VIF"),
        networks={**tables.get("network", {})},
        vtpm=str(vtpms[0].get(f"{VTPM}content", "")) if vtpms else None,
        was_suspended=vm.get("power_state") == PowerState.SUSPENDED or bool(vm.get(WAS_SUSPENDED)),
    )


def _adapt_xen_vm(vm: Record, vbds: Iterable[Record]) -> Record:
    """Return the record of a VM from Xen, with hardware that lets it boot under QEMU.

    XenServer sets `viridian` only for Windows. It obeys `VBD.bootable` only for a paravirtual
    guest, so the flags of other guests may be on a disk that has never booted.
    """
    platform, nvram = vm.get("platform", {}), vm.get("NVRAM", {})
    is_windows = str(platform.get("viridian", "")).lower() in {"true", "1"}
    if vm.get("HVM_boot_params", {}).get("firmware") == "uefi" and not nvram.get(EFI_VARIABLES):
        vm = {**vm, "NVRAM": nvram | {EFI_VARIABLES: default_boot_entries()}}
    is_paravirtual = not vm.get("HVM_boot_policy") and is_pygrub(str(vm.get("PV_bootloader")))
    disks = (x for x in vbds if x.get("type") != "CD")
    if is_paravirtual and any(x.get("bootable") and x.get("userdevice") != "0" for x in disks):
        platform = platform | {BOOT_FLAGS: "true"}
    return {**vm, "platform": platform | foreign_platform(is_windows=is_windows)}


if __name__ == "__main__":
    serve_parser(lambda index: encode(_encode_vms(read_index(index))))
