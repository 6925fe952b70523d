"""The commands that add, remove, connect and limit a VM's disks and NICs, and `vm eject-cd`.

Each command changes a running guest immediately, and a halted VM for its next start. If a device
cannot be added, the command removes the objects that it has created. A device for which a guest has
no free slot is kept for the next start.
"""

from collections.abc import Collection, Mapping
from typing import Annotated, Any, Final

import typer

from pool_master.core.schema.default_records import PLAIN_VBD
from shared.storage.disk_names import guest_device_name
from shared.xenapi.virtual_hardware import IOPS, KBPS, RATE_LIMIT
from vmpool.cli.vm.devices import describe_limit
from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm
from vmpool.client.devices import deferred_if_bus_full
from vmpool.client.errors import ApiError, NotFound, OperationError, UsageError
from vmpool.client.interfaces import default_network
from vmpool.client.lookup import find
from vmpool.client.options import (
    DisconnectedFlag,
    ForceChangeFlag,
    JsonFlag,
    VmName,
    YesFlag,
    pool_session,
)
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_size, parse_capacity, parse_rate
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.uninstallation import uninstalled_objects, wait_for_deletion

Record = dict[str, Any]
# The device classes, each with its name in messages and the command that removes such a device.
_NUMBER_FIELDS: Final = {"VBD": "userdevice", "VIF": "device"}
DEVICE_KINDS: Final = {"VBD": ("disk", "detach-disk"), "VIF": ("NIC", "remove-nic")}
# The command that makes a VM in each of these power states ready for a change of its devices.
PREPARATIONS: Final = {"Paused": "unpause", "Suspended": "resume"}

SizeArgument = Annotated[
    str, typer.Argument(metavar="SIZE", help="Size of the new, empty disk, such as 10GiB.")
]
NameOption = Annotated[
    str,
    typer.Option(metavar="NAME", help="Name of the new disk. Default: from the VM's name."),
]
SrOption = Annotated[
    str,
    typer.Option(
        "--sr",
        metavar="SR",
        help="SR for the new disk. Default: the SR of the VM's first disk, or the default SR.",
    ),
]
VdiOption = Annotated[
    str, typer.Option("--vdi", metavar="VDI", help="Attach this existing disk instead.")
]
BandwidthOption = Annotated[
    str | None,
    typer.Option(
        metavar="RATE", help="Rate per second, such as 10MiB or 100Mbit. 0 removes the limit."
    ),
]
DiskArgument = Annotated[
    str, typer.Argument(metavar="DISK", help="Device number, name or UUID of the disk.")
]
NicArgument = Annotated[
    str, typer.Argument(metavar="NIC", help="Device number, MAC address or network of the NIC.")
]
NicsArgument = Annotated[
    str,
    typer.Argument(
        metavar="NIC", help="Device number, MAC address or network of the NIC. Default: all NICs."
    ),
]


def add_disk(
    context: typer.Context,
    vm: VmName,
    size: SizeArgument = "",
    *,
    name: NameOption = "",
    sr: SrOption = "",
    vdi: VdiOption = "",
    force: ForceChangeFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Add a new or an existing disk to a running or halted VM."""
    if bool(size) == bool(vdi) or (vdi and (name or sr)):
        raise UsageError("specify either a size, optionally with --name and --sr, or --vdi")
    terminal, size_bytes = Terminal(is_json=as_json), parse_capacity(size) if size else 0
    with pool_session(context) as client:
        record = _changeable_vm(client, vm)
        device = _free_device(client, record, "VBD")
        if vdi:
            settings = PLAIN_VBD | {"userdevice": device, "VDI": find(client, "VDI", vdi)}
            vbd = _add_device(client, terminal, record, "VBD", settings, force=force)
        else:
            sr_ref = find(client, "SR", sr) if sr else _sr_of_first_disk(client, record)
            call = ("VM.add_disk", record["ref"], sr_ref, size_bytes, name, device, True, force)
            vbd = _run_addition(client, terminal, record, "VBD", number=device, call=call)
        disk = client.call("VBD.get_VDI", vbd)
        added = client.call("VDI.get_record", disk)
        state = {"currently_attached": client.call("VBD.get_currently_attached", vbd)}
    terminal.print_json({"ref": disk, "uuid": added["uuid"], "VBD": vbd, "device": device} | state)
    terminal.print_text(
        f"{added['name_label'] or added['uuid']} ({format_size(int(added['virtual_size']))}) was "
        f"added to {record['name_label']} as disk {device}."
    )


def detach_disk(
    context: typer.Context,
    vm: VmName,
    disk: DiskArgument,
    *,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Detach a disk from a running or halted VM. The disk and its data are kept.

    Unmount its file systems in a running guest first.
    """
    _remove_disk(context, vm, disk, destroy=False, yes=yes, as_json=as_json)


def destroy_disk(
    context: typer.Context,
    vm: VmName,
    disk: DiskArgument,
    *,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Detach a disk from a running or halted VM, and destroy the disk with all its data.

    Unmount its file systems in a running guest first.
    """
    _remove_disk(context, vm, disk, destroy=True, yes=yes, as_json=as_json)


def _remove_disk(
    context: typer.Context, vm: str, disk: str, *, destroy: bool, yes: bool, as_json: bool
) -> None:
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        record = _changeable_vm(client, vm)
        vbd = _select_disk(client, record, disk)
        vdi = client.call("VDI.get_record", vbd["VDI"])
        name, owner = vdi["name_label"] or vdi["uuid"], record["name_label"]
        if destroy and vbd["VDI"] not in uninstalled_objects(client, vbd["VM"])[vbd["VM"]]:
            raise OperationError(
                f"cannot destroy {name}, because it is shared or read-only: "
                "use `vmpool vm detach-disk`"
            )
        if destroy:
            confirm(f"This will destroy {name} and all its data.", is_confirmed=yes)
        elif vbd["bootable"] and vbd["currently_attached"]:
            confirm(f"{name} is a boot disk, and {owner} is running.", is_confirmed=yes)
        _remove_device(client, terminal, record, "VBD", vbd["ref"], vbd["VDI"] if destroy else NULL)
        if destroy:
            wait_for_deletion(client, terminal, vbd["VDI"])
    terminal.print_json({"ref": vbd["VDI"], "uuid": vdi["uuid"], "destroyed": destroy})
    kept = f". Its data is kept: `vmpool vm add-disk VM --vdi {vdi['uuid']}` attaches it again."
    terminal.print_text(f"{name} was detached from {owner}{' and destroyed.' if destroy else kept}")


def eject_cd(
    context: typer.Context,
    vm: VmName,
    cd: Annotated[
        str,
        typer.Argument(
            metavar="CD", help="Device number, name or UUID of the CD. Default: the only CD."
        ),
    ] = "",
    *,
    as_json: JsonFlag = False,
) -> None:
    """Eject a CD from a running or halted VM. The drive and the ISO image are kept."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        record = _changeable_vm(client, vm)
        name, loaded = record["name_label"], _disks(client, record, "CD")
        if not loaded:
            raise NotFound(f"{name} has no CD in a drive")
        vbd = loaded[0] if len(loaded) == 1 and not cd else _select_disk(client, record, cd, "CD")
        image = client.call("VDI.get_name_label", vbd["VDI"])
        run_command_task(client, terminal, "VBD.eject", vbd["ref"], label=f"Ejecting {image}")
    terminal.print_json({"ref": vbd["VDI"], "VBD": vbd["ref"], "device": vbd["userdevice"]})
    terminal.print_text(f"{image} was ejected from {name}.")


def add_nic(
    context: typer.Context,
    vm: VmName,
    network: Annotated[
        str, typer.Argument(metavar="NETWORK", help="Network. Default: the hosts' network.")
    ] = "",
    *,
    mac: Annotated[
        str, typer.Option("--mac", metavar="MAC", help="MAC address. Default: generated.")
    ] = "",
    disconnected: DisconnectedFlag = False,
    force: ForceChangeFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Add a NIC to a running or halted VM."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        record = _changeable_vm(client, vm)
        network_ref = find(client, "network", network) if network else default_network(client)
        if not network_ref:
            raise OperationError(
                "no host is connected to a network: name one from `vmpool network list`"
            )
        device = _free_device(client, record, "VIF")
        settings = {"network": network_ref, "device": device, "MAC": mac}
        vif = _add_device(
            client, terminal, record, "VIF", settings, force=force, is_disconnected=disconnected
        )
        nic = client.call("VIF.get_record", vif)
    terminal.print_json(
        {"ref": vif} | {key: nic[key] for key in ("uuid", "device", "MAC", "currently_attached")}
    )
    terminal.print_text(f"NIC {device} ({nic['MAC']}) was added to {record['name_label']}.")


def remove_nic(
    context: typer.Context, vm: VmName, nic: NicArgument, *, as_json: JsonFlag = False
) -> None:
    """Remove a NIC from a running or halted VM."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        record = _changeable_vm(client, vm)
        vif = _select_nic(client, record, nic)
        _remove_device(client, terminal, record, "VIF", vif["ref"])
    terminal.print_json({key: vif[key] for key in ("ref", "uuid", "device", "MAC")})
    terminal.print_text(
        f"NIC {vif['device']} ({vif['MAC']}) was removed from {record['name_label']}."
    )


def connect_nic(
    context: typer.Context, vm: VmName, nic: NicsArgument = "", *, as_json: JsonFlag = False
) -> None:
    """Connect the disconnected NICs of a running or halted VM."""
    _set_link(context, vm, nic, is_disconnected=False, as_json=as_json)


def disconnect_nic(
    context: typer.Context, vm: VmName, nic: NicsArgument = "", *, as_json: JsonFlag = False
) -> None:
    """Disconnect NICs, as if their cables were unplugged, until `connect-nic` is run."""
    _set_link(context, vm, nic, is_disconnected=True, as_json=as_json)


def selected_nics(client: PoolClient, vm: str, nic: str) -> tuple[Record, list[Record]]:
    """Return the records of a running or halted VM, and of its named NIC, or else of all."""
    record = _changeable_vm(client, vm)
    vifs = [_select_nic(client, record, nic)] if nic else _devices(client, record, "VIF")
    if not vifs:
        raise NotFound(f"{record['name_label']} has no NIC: add one with `vmpool vm add-nic`")
    return record, vifs


def _set_link(
    context: typer.Context, vm: str, nic: str, *, is_disconnected: bool, as_json: bool
) -> None:
    """Disconnect or connect the named NIC of a VM, or all its NICs if `nic` is ""."""
    terminal, state = Terminal(is_json=as_json), "disconnected" if is_disconnected else "connected"
    with pool_session(context) as client:
        record, vifs = selected_nics(client, vm, nic)
        for vif in vifs:
            name = f"NIC {vif['device']} of {record['name_label']}"
            if vif["disconnected"] == is_disconnected:
                terminal.print_text(f"{name} was already {state}.")
                continue
            call = ("VIF.set_disconnected", vif["ref"], is_disconnected)
            run_command_task(client, terminal, *call, label=f"Changing {name}")
            terminal.print_text(f"{name} is {state}.")
    terminal.print_json([{"ref": vif["ref"], "disconnected": is_disconnected} for vif in vifs])


def exclude_disk(
    context: typer.Context, vm: VmName, disk: DiskArgument, *, as_json: JsonFlag = False
) -> None:
    """Exclude a disk from the backups of its VM. A restore creates the disk empty.

    Snapshots, replicas, exports and moves still include the disk.
    """
    _set_exclusion(context, vm, disk, is_excluded=True, as_json=as_json)


def include_disk(
    context: typer.Context, vm: VmName, disk: DiskArgument, *, as_json: JsonFlag = False
) -> None:
    """Include an excluded disk in the backups of its VM again."""
    _set_exclusion(context, vm, disk, is_excluded=False, as_json=as_json)


def _set_exclusion(
    context: typer.Context, vm: str, disk: str, *, is_excluded: bool, as_json: bool
) -> None:
    with pool_session(context) as client:
        record = client.call("VM.get_record", find(client, "VM", vm))
        vbd = _select_disk(client, record, disk)
        if is_needed := vbd["exclude_from_backups"] != is_excluded:
            client.call("VBD.set_exclude_from_backups", vbd["ref"], is_excluded)
    terminal, state = Terminal(is_json=as_json), "excluded from" if is_excluded else "included in"
    state = f"is {state} later" if is_needed else f"was already {state}"
    terminal.print_text(f"The disk {vbd['userdevice']} of {record['name_label']} {state} backups.")
    terminal.print_json({"ref": vbd["ref"], "exclude_from_backups": is_excluded})


def limit_disk(
    context: typer.Context,
    vm: VmName,
    disk: Annotated[
        str,
        typer.Argument(
            metavar="DISK", help="Device number, name or UUID of the disk. Default: each disk."
        ),
    ] = "",
    *,
    bandwidth: BandwidthOption = None,
    iops: Annotated[
        int | None,
        typer.Option(min=0, metavar="N", help="Requests per second. 0 removes the limit."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Limit the reads and writes of a VM's disks, also while it runs."""
    if bandwidth is None and iops is None:
        raise UsageError("specify --bandwidth, --iops or both")
    limits = ({} if bandwidth is None else {KBPS: _parse_bandwidth(bandwidth)}) | (
        {} if iops is None else {IOPS: iops}
    )
    with pool_session(context) as client:
        record = client.call("VM.get_record", find(client, "VM", vm))
        vbds = [_select_disk(client, record, disk)] if disk else _disks(client, record)
        _set_limits(client, Terminal(is_json=as_json), record, "VBD", vbds, limits=limits)


def limit_nic(
    context: typer.Context,
    vm: VmName,
    nic: NicsArgument = "",
    *,
    bandwidth: BandwidthOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Limit the traffic that a VM sends through its NICs, also while it runs."""
    if bandwidth is None:
        raise UsageError("specify --bandwidth")
    limits = {KBPS: _parse_bandwidth(bandwidth)}
    with pool_session(context) as client:
        record = client.call("VM.get_record", find(client, "VM", vm))
        vifs = [_select_nic(client, record, nic)] if nic else _devices(client, record, "VIF")
        _set_limits(client, Terminal(is_json=as_json), record, "VIF", vifs, limits=limits)


def _parse_bandwidth(text: str) -> int:
    """Return a rate such as 10MiB or 10MiB/s in KiB per second, or raise UsageError."""
    rate = parse_rate(text)
    if 0 < rate < 1024:
        raise UsageError(f"{text!r} is less than 1 KiB per second: add a unit, as in 10MiB")
    return round(rate / 1024)


def _set_limits(
    client: PoolClient,
    terminal: Terminal,
    vm: Record,
    kind: str,
    devices: list[Record],
    *,
    limits: Mapping[str, int],
) -> None:
    """Change the given keys of the limit of each VBD or VIF, and print the limits. 0 removes a key."""
    noun, changes, results = DEVICE_KINDS[kind][0], Changes(), []
    if not devices:
        raise NotFound(f"{vm['name_label']} has no {noun}")
    for device in devices:
        is_limited = device["qos_algorithm_type"] == RATE_LIMIT
        merged = {**(device["qos_algorithm_params"] if is_limited else {}), **limits}
        params = {key: str(value) for key, value in merged.items() if value}
        fields = {
            "qos_algorithm_params": params,
            "qos_algorithm_type": RATE_LIMIT if params else "",
        }
        for field, value in fields.items():
            changes.expect(kind, device["ref"], field, device[field])
            changes.add(f"{kind}.set_{field}", device["ref"], value)
        results.append({"ref": device["ref"]} | fields)
    changes.apply(client)
    for device, result in zip(devices, results, strict=True):
        number, state = device.get("userdevice") or device["device"], describe_limit(result)
        terminal.print_text(
            f"The {noun} {number} of {vm['name_label']} is {state or 'not limited'}."
        )
    terminal.print_json(results)


def _changeable_vm(client: PoolClient, vm: str) -> Record:
    """Return the record of the named VM, with its reference as `ref`.

    Raises:
        OperationError: The VM is a snapshot, or it is paused or suspended.
    """
    ref = find(client, "VM", vm)
    record: Record = {**client.call("VM.get_record", ref), "ref": ref}
    failure = f"cannot change the devices of {record['name_label']}"
    if record["is_a_snapshot"]:
        raise OperationError(f"{failure}, because it is a snapshot: use `vmpool vm clone` first")
    if verb := PREPARATIONS.get(record["power_state"]):
        state = record["power_state"].lower()
        raise OperationError(f"{failure}, because it is {state}: use `vmpool vm {verb}` first")
    return record


def _devices(client: PoolClient, vm: Record, kind: str) -> list[Record]:
    """Return the records of a VM's VBDs or VIFs in device order, each with its `ref`."""
    found = [{**client.call(f"{kind}.get_record", ref), "ref": ref} for ref in vm[f"{kind}s"]]
    return sorted(found, key=lambda device: int(device.get("userdevice") or device["device"]))


def _disks(client: PoolClient, vm: Record, kind: str = "Disk") -> list[Record]:
    return [x for x in _devices(client, vm, "VBD") if x["type"] == kind and x["VDI"] != NULL]


def _sr_of_first_disk(client: PoolClient, vm: Record) -> str:
    """Return the SR of the VM's first writable disk, or "". That SR excludes no further host."""
    writable = [vbd["VDI"] for vbd in _disks(client, vm) if vbd["mode"] == "RW"]
    return str(client.call("VDI.get_SR", writable[0])) if writable else ""


def _free_device(client: PoolClient, vm: Record, kind: str) -> str:
    """Return the lowest free device number for a VBD or VIF, or raise `OperationError`."""
    if free := client.call(f"VM.get_allowed_{kind}_devices", vm["ref"]):
        return str(free[0])
    noun, removal = DEVICE_KINDS[kind]
    raise OperationError(
        f"cannot add a {noun} to {vm['name_label']}, which has the maximum of "
        f"{len(vm[f'{kind}s'])}: remove one with `vmpool vm {removal}`"
    )


def _add_device(
    client: PoolClient,
    terminal: Terminal,
    vm: Record,
    kind: str,
    settings: Record,
    *,
    force: bool,
    is_disconnected: bool = False,
) -> str:
    """Create a VBD or VIF, plug it if the VM is running, and return its reference."""
    changes = Changes(force)
    new = changes.add(f"{kind}.create", {**settings, "VM": vm["ref"]})
    if is_disconnected:
        changes.add("VIF.set_disconnected", new, True)
    if vm["power_state"] == "Running":
        changes.add(f"{kind}.plug", new)
    number = settings[_NUMBER_FIELDS[kind]]
    return _run_addition(client, terminal, vm, kind, number=number, call=changes.call)


def _run_addition(
    client: PoolClient,
    terminal: Terminal,
    vm: Record,
    kind: str,
    *,
    number: str,
    call: tuple[Any, ...],
) -> str:
    """Run the API call that adds the VBD or VIF with this number, and return its reference."""
    label = f"Adding a {DEVICE_KINDS[kind][0]} to {vm['name_label']}"
    with deferred_if_bus_full(terminal):
        run_command_task(client, terminal, *call, label=label)
    devices = _devices(client, client.call("VM.get_record", vm["ref"]), kind)
    return next((str(x["ref"]) for x in devices if x[_NUMBER_FIELDS[kind]] == number), NULL)


def _remove_device(
    client: PoolClient, terminal: Terminal, vm: Record, kind: str, *parameters: str
) -> None:
    """Call VBD.uninstall or VIF.uninstall."""
    noun, name = DEVICE_KINDS[kind][0], vm["name_label"]
    label = f"Removing a {noun} from {name}"
    try:
        run_command_task(client, terminal, f"{kind}.uninstall", *parameters, label=label)
    except ApiError as error:
        if error.code != "DEVICE_DETACH_TIMEOUT":
            raise
        raise OperationError(
            f"{error.code}: the guest of {name} has not released the {noun}. Repeat the command "
            "when the guest has booted and no longer uses it, or after `vmpool vm stop`."
        ) from error


def _select_disk(client: PoolClient, vm: Record, text: str, kind: str = "Disk") -> Record:
    """Return the VBD of the VM's disk or CD with this device number or name, disk name or UUID."""
    vbds, labels, names = _disks(client, vm, kind), [], {}
    for vbd in vbds:
        vdi = client.call("VDI.get_record", vbd["VDI"])
        labels.append(f"{vbd['userdevice']} ({vdi['name_label'] or vdi['uuid']})")
        devices = (vbd["userdevice"], vbd["device"], guest_device_name(vbd["device"]))
        names[vbd["ref"]] = {*devices, vdi["name_label"], vdi["uuid"]}
    noun = "CD" if kind == "CD" else "disk"
    ref = _match_device(text, names, f"{noun} of {vm['name_label']}", labels)
    return next(vbd for vbd in vbds if vbd["ref"] == ref)


def _select_nic(client: PoolClient, vm: Record, text: str) -> Record:
    """Return the VM's VIF with this device number, MAC address, network name or UUID."""
    vifs, labels, names = _devices(client, vm, "VIF"), [], {}
    for vif in vifs:
        network, mac = client.call("network.get_name_label", vif["network"]), vif["MAC"]
        labels.append(f"{vif['device']} ({mac} in {network})")
        names[vif["ref"]] = {vif["device"], mac.lower(), mac.upper(), network, vif["uuid"]}
    ref = _match_device(text, names, f"NIC of {vm['name_label']}", labels)
    return next(vif for vif in vifs if vif["ref"] == ref)


def _match_device(
    text: str, names: Mapping[str, Collection[str]], subject: str, labels: list[str]
) -> str:
    """Return the reference of the only device that has `text` among its `names`.

    Raises:
        NotFound: No device matches, or several do. The message lists the `labels` of all devices.
    """
    matches = [ref for ref, known in names.items() if text and text in known]
    if len(matches) == 1:
        return matches[0]
    advice = f"Specify one of these numbers: {', '.join(labels)}" if labels else "The VM has none."
    if not text and len(labels) > 1:
        raise NotFound(f"there is more than one {subject}. {advice}")
    raise NotFound(f"{'more than one' if matches else 'no'} {subject} matches {text!r}. {advice}")
