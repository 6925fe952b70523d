"""xe commands for a VM's disks, CDs and NICs, and for creating and probing SRs.

A CD is a VDI in an ISO library, or an imported ISO image. `xe help` prints the docstrings of the
handlers.
"""

from dataclasses import replace
from typing import Final

from pool_master.core.schema.default_records import PLAIN_VBD
from shared.storage.drivers.directory import ISO_SUFFIX
from vmpool.cli.xe.arguments import Arguments
from vmpool.cli.xe.methods import run_method, run_with_progress
from vmpool.cli.xe.params import (
    Records,
    find_object,
    matching_records,
    print_record,
    select_params,
    show_records,
)
from vmpool.cli.xe.selection import for_each, select_vms
from vmpool.cli.xe.values import ValueFormatter, format_minimal, parse_xe_size
from vmpool.cli.xe.vms import Command, default_sr
from vmpool.cli.xe.xe_classes import XE_CLASSES
from vmpool.client.devices import deferred_if_bus_full
from vmpool.client.errors import OperationError
from vmpool.client.output.render import Terminal, print_raw
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.uninstallation import wait_for_deletion

ISO: Final = "iso"
VM: Final = XE_CLASSES["vm"]
DISK_VBD_PARAMS: Final = "uuid,vm-name-label,userdevice"
CD_VBD_PARAMS: Final = "uuid,vm-name-label,empty,userdevice"
VDI_PARAMS: Final = "uuid,name-label,sr-name-label,virtual-size"
NO_EMPTY_DRIVE: Final = (
    "the VM has no empty CD drive. Empty one with vm-cd-eject, or add one with vm-cd-add."
)
VIF_PARAMS: Final = "uuid,device,mac,network-uuid,network-name-label"


def _list_disks(vbd_type: str, title: str, default_params: str) -> Command:
    """Return the handler of vm-disk-list or vm-cd-list [vbd-params=…] [vdi-params=…].

    `vbd_type` is "Disk" or "CD". `title` starts the heading of each record, and `default_params` is
    the default of vbd-params.
    """

    def run(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
        refs, rest = select_vms(client, arguments, "vbd-params", "vdi-params")
        _show_disks(client, terminal, refs, rest, (vbd_type, title, default_params))

    return run


def _list_snapshot_disks(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """snapshot-disk-list uuid=… [vbd-params=…] [vdi-params=…]: list a snapshot's disks."""
    ref = find_object(client, XE_CLASSES["snapshot"], arguments)
    _show_disks(client, terminal, [ref], arguments, ("Disk", "Disk", DISK_VBD_PARAMS))


def _show_disks(
    client: PoolClient,
    terminal: Terminal,
    vms: list[str],
    arguments: Arguments,
    kind: tuple[str, str, str],
) -> None:
    """Print the VBD and VDI records of the disks or CD drives of VMs, in xe's format.

    `kind` is the VBD type ("Disk" or "CD"), the start of each heading, and the default of
    vbd-params=. The arguments vbd-params= and vdi-params= select the parameters. An empty drive has
    no VDI record. With --minimal, only the first parameter of each record is printed, in reverse
    order. JSON output has the complete records.
    """
    vbd_type, title, default_params = kind
    formatter = ValueFormatter(client)
    vbd_params = select_params(
        XE_CLASSES["vbd"], arguments.values.get("vbd-params", default_params)
    )
    vdi_params = select_params(XE_CLASSES["vdi"], arguments.values.get("vdi-params", VDI_PARAMS))
    pairs = []
    for vbd in _vbds_of(client, vms, vbd_type).values():
        vdi = {} if vbd["VDI"] == NULL else client.call("VDI.get_record", vbd["VDI"])
        pairs.append((vbd, vdi))
    if terminal.is_json:
        terminal.print_json([{"VBD": vbd, "VDI": vdi} for vbd, vdi in pairs])
        return
    if arguments.is_minimal:
        # Use reverse order, with each VDI before its VBD, because scripts expect a VDI first.
        parts = [
            part for vbd, vdi in pairs for part in ((vbd, vbd_params), (vdi, vdi_params)) if part[0]
        ]
        found = [params[0].format_value(formatter, x) for x, params in reversed(parts) if params]
        print_raw(format_minimal(found))
        return
    for number, (vbd, vdi) in enumerate(pairs):
        for name, record, params in (("VBD", vbd, vbd_params), ("VDI", vdi, vdi_params)):
            if record:
                print_raw(f"{title} {number} {name}:")
                print_record(formatter, record, params)


def _vbds_of(client: PoolClient, vms: list[str], vbd_type: str) -> Records:
    """Return the records of the VMs' VBDs of one type ("Disk" or "CD"), by reference."""
    refs = [ref for vm in vms for ref in client.call("VM.get_VBDs", vm)]
    found = {ref: client.call("VBD.get_record", ref) for ref in refs}
    return {ref: vbd for ref, vbd in found.items() if vbd["type"] == vbd_type}


def _list_vifs(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-vif-list [uuid=…]: list the VIFs of a VM, or of all VMs."""
    if not arguments.without("params").values and not arguments.members:
        arguments = replace(arguments, is_multiple=True)
    refs, rest = select_vms(client, arguments, "params")
    vifs = [ref for vm in refs for ref in client.call("VM.get_VIFs", vm)]
    records = {ref: client.call("VIF.get_record", ref) for ref in vifs}
    params = select_params(XE_CLASSES["vif"], rest.values.get("params", VIF_PARAMS))
    formatter, minimal = ValueFormatter(client), arguments.is_minimal
    show_records(terminal, formatter, XE_CLASSES["vif"], records, params, is_minimal=minimal)


def _add_disk(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-disk-add uuid=… disk-size=… device=… [sr-uuid=…]: add a new disk to a VM.

    If the VM is running, the disk is hot-plugged.
    """
    refs, rest = select_vms(client, arguments, "disk-size", "device", "sr-uuid")
    size_bytes, device = (
        parse_xe_size(rest.require("disk-size"), "disk-size"),
        rest.require("device"),
    )
    has_sr = "sr-uuid" in rest.values
    sr = find_object(client, XE_CLASSES["sr"], rest) if has_sr else default_sr(client)

    def add(vm: str) -> None:
        with deferred_if_bus_full(terminal):
            disk = (sr, size_bytes, "Created by xe", device)
            run_with_progress(client, terminal, "VM.add_disk", vm, *disk, True, True)

    for_each(client, VM, refs, add)


def _remove_disk(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-disk-remove uuid=… device=…: destroy a VM's disk, without unplugging it first."""
    refs, rest = select_vms(client, arguments, "device")
    device = rest.require("device")

    def remove(vm: str) -> None:
        disks = _vbds_of(client, [vm], "Disk")
        found = [ref for ref, vbd in disks.items() if vbd["userdevice"] == device]
        if not found:
            raise OperationError(f"there is no disk at device {device}")
        vdi = disks[found[0]]["VDI"]
        client.call("VBD.uninstall", found[0], vdi, False)
        wait_for_deletion(client, terminal, vdi)

    for_each(client, VM, refs, remove)


def _matching_cds(client: PoolClient, formatter: ValueFormatter, arguments: Arguments) -> Records:
    srs = client.call("SR.get_all_records")
    isos = {ref for ref, sr in srs.items() if ISO in {sr["content_type"], sr["type"]}}
    found = matching_records(client, formatter, XE_CLASSES["vdi"], arguments)
    return {
        ref: vdi
        for ref, vdi in found.items()
        # An imported ISO image is stored in an ordinary SR.
        if vdi["SR"] in isos or vdi["name_label"].lower().endswith(ISO_SUFFIX)
    }


def _list_cds(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """cd-list [params=…] [field=value…]: list the ISO images."""
    formatter, minimal = ValueFormatter(client), arguments.is_minimal
    records = _matching_cds(client, formatter, arguments.without("params"))
    params = select_params(XE_CLASSES["vdi"], arguments.values.get("params", "uuid,name-label"))
    show_records(terminal, formatter, XE_CLASSES["vdi"], records, params, is_minimal=minimal)


def _find_cd(client: PoolClient, arguments: Arguments) -> str:
    """Return the reference of the only ISO image with the name in cd-name=.

    Raises:
        UsageError: cd-name= is missing.
        OperationError: No image has this name, or several do.
    """
    name = arguments.require("cd-name")
    found = _matching_cds(client, ValueFormatter(client), Arguments({"name-label": name}))
    if len(found) != 1:
        raise OperationError(
            f"{len(found) or 'no'} CDs are named {name}. Run cd-list to see all CDs."
        )
    return next(iter(found))


def _add_cd(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-cd-add uuid=… cd-name=… device=…: add a CD drive that contains this CD."""
    refs, rest = select_vms(client, arguments, "cd-name", "device")
    drive = {"VDI": _find_cd(client, rest), "userdevice": rest.require("device")}
    drive |= {"type": "CD", "mode": "RO"}

    def add(vm: str) -> None:
        client.call("VBD.create", {**PLAIN_VBD, "VM": vm, **drive})
        if client.call("VM.get_power_state", vm) == "Running":
            terminal.print_note("the new drive becomes available when the VM is next started")

    for_each(client, VM, refs, add)


def _find_drive(client: PoolClient, vm: str, *, is_empty: bool) -> str:
    """Return the VBD of the VM's only empty CD drive, or of its only loaded one.

    Raises:
        OperationError: No drive matches `is_empty`, or several do.
    """
    drives = _vbds_of(client, [vm], "CD")
    found = [ref for ref, vbd in drives.items() if vbd["empty"] is is_empty]
    if not found:
        raise OperationError(NO_EMPTY_DRIVE if is_empty else "the VM has no CD in a drive")
    if len(found) > 1:
        raise OperationError(
            f"several CD drives match: use {'vbd-insert' if is_empty else 'vbd-eject'}"
        )
    return found[0]


def _insert_cd(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-cd-insert uuid=… cd-name=…: insert a CD into the VM's empty drive."""
    refs, rest = select_vms(client, arguments, "cd-name")
    cd = _find_cd(client, rest)

    def insert(vm: str) -> None:
        run_with_progress(
            client, terminal, "VBD.insert", _find_drive(client, vm, is_empty=True), cd
        )

    for_each(client, VM, refs, insert)


def _eject_cd(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-cd-eject uuid=…: eject the CD from the VM's drive."""
    refs, _ = select_vms(client, arguments)

    def eject(vm: str) -> None:
        run_with_progress(client, terminal, "VBD.eject", _find_drive(client, vm, is_empty=False))

    for_each(client, VM, refs, eject)


def _remove_cd(client: PoolClient, _terminal: Terminal, arguments: Arguments) -> None:
    """vm-cd-remove uuid=… cd-name=…: remove the drive with this CD. The image remains."""
    refs, rest = select_vms(client, arguments, "cd-name")
    cd = _find_cd(client, rest)

    def remove(vm: str) -> None:
        drives = _vbds_of(client, [vm], "CD")
        found = [ref for ref, vbd in drives.items() if vbd["VDI"] == cd]
        if not found:
            raise OperationError("the VM does not have that CD")
        client.call("VBD.destroy", found[0])

    for_each(client, VM, refs, remove)


def _create_sr(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """sr-create name-label=… type=… device-config:location=… [host-uuid=…]: create an SR.

    The default host is the pool master.
    """
    _run_at_host(client, terminal, arguments, "create")


def _probe_sr(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """sr-probe type=… device-config:server=… [device-config:serverpath=…] [host-uuid=…]

    Describe the SR at this location, if there is one. The default host is the pool master.
    """
    _run_at_host(client, terminal, arguments, "probe")


def _run_at_host(client: PoolClient, terminal: Terminal, arguments: Arguments, name: str) -> None:
    """Call the API method `SR.<name>` with xe arguments, and print its result.

    Without host= or host-uuid=, the method's host is the pool master, or the first host if the
    master is not a host.
    """
    xe_class = XE_CLASSES["sr"]
    method = next(each for each in xe_class.model.methods if each.name == name)
    if not {"host", "host-uuid"} & {*arguments.values}:
        (pool,) = client.call("pool.get_all_records").values()
        hosts = client.call("host.get_all_records")
        master = pool["master"] if pool["master"] in hosts else next(iter(hosts), NULL)
        arguments = arguments.with_defaults({"host-uuid": master})
    run_method(client, terminal, xe_class, method, arguments)


DEVICE_COMMANDS: Final[dict[str, Command]] = {
    "vm-disk-list": _list_disks("Disk", "Disk", DISK_VBD_PARAMS),
    "vm-cd-list": _list_disks("CD", "CD", CD_VBD_PARAMS),
    "snapshot-disk-list": _list_snapshot_disks,
    "vm-disk-add": _add_disk,
    "vm-disk-remove": _remove_disk,
    "vm-vif-list": _list_vifs,
    "cd-list": _list_cds,
    "vm-cd-add": _add_cd,
    "vm-cd-remove": _remove_cd,
    "vm-cd-insert": _insert_cd,
    "vm-cd-eject": _eject_cd,
    "sr-create": _create_sr,
    "sr-probe": _probe_sr,
}
