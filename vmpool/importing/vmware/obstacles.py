"""Finds the reasons why a VM cannot be imported. These checks change nothing on either side."""

import shlex
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, partial
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

from pool_master.core.rules.networks.mac import is_valid_mac
from shared.storage.sr_types import type_or_default
from shared.xenapi.start_blocks import ImportBlock
from shared.xenapi.wording import format_size
from vmpool.client.errors import OperationError
from vmpool.importing.vmware.hardware import DEVICE, TRUNK, Disk, devices_of
from vmpool.importing.vmware.https import fetch_certificate
from vmpool.importing.vmware.nbdkit import START_TIMEOUT_S
from vmpool.importing.vmware.original import Status
from vmpool.importing.vmware.pool_copy import PoolIndex, is_held
from vmpool.importing.vmware.readers import Plugin, host_address, mounted_file, plugin_for
from vmpool.importing.vmware.vm_import import VmImport

# A snapshot grows with the guest's writes, and a full datastore stops the guest.
SNAPSHOT_BYTES_MIN: Final = 1 << 30
SNAPSHOT_FRACTION: Final = 0.1
_VM_PRIVILEGES: Final = (
    *("State.CreateSnapshot", "State.RemoveSnapshot", "Config.ChangeTracking", "Config.EditDevice"),
    *(
        "Interact.PowerOff",
        "Interact.PowerOn",
        "Interact.DeviceConnection",
        "Provisioning.DiskRandomRead",
    ),
)
_VDDK_PRIVILEGES: Final = ("Provisioning.GetVmFiles", "Config.DiskLease")
_CURL_PRIVILEGES: Final = ["Datastore.Browse", "Datastore.FileManagement"]


def find_obstacles(vm: VmImport, status: Status, index: PoolIndex) -> list[str]:
    """Return a text with advice for each obstacle to any import of the VM."""
    found = [f"{x.label} {x.obstacle}" for x in status.disks if x.obstacle]
    if status.runtime.powerState == "suspended":
        found.append("it is suspended: resume it")
    if status.runtime.consolidationNeeded:
        found.append("its disks need consolidation: consolidate them in vSphere")
    if not status.disks:
        found.append("it has no disk: create it with `vmpool vm create`")
    for disk in (x for x in status.disks if not x.obstacle):
        found += _reader_obstacles(vm, status, disk)
    names = (
        [] if vm.plan.read_only else [*_VM_PRIVILEGES, *(_VDDK_PRIVILEGES if vm.plan.vddk else ())]
    )
    found += _missing_privileges(vm, vm.original.entity, [f"VirtualMachine.{x}" for x in names])
    found += [
        *_network_obstacles(vm, status),
        *other_vms(vm, status, index),
        *_sr_obstacles(vm, status),
    ]
    return [*dict.fromkeys(found)]


def warm_obstacle(vm: VmImport, status: Status) -> str:
    """Return the reason why the VM cannot be copied while it runs, whatever the reader; or ""."""
    if vm.plan.read_only:
        return "VMware's license allows no changes through the API: shut the VM down yourself"
    if status.foreign_snapshots and not status.config.changeTrackingEnabled:
        return "change tracking cannot be enabled while it has snapshots: delete them"
    return ""


def find_warnings(vm: VmImport, status: Status) -> Iterator[str]:
    """Yield the facts that the user must know before a cutover."""
    description = vm.describe(status)
    if description.has_vtpm:
        yield "The content of its TPM is not copied: have BitLocker's recovery key ready."
    if description.disconnected_nics and not vm.state.cutover.nics:
        yield "A NIC does not connect at power-on, and stays so: see `vmpool vm connect-nic`."
    if len({x.controllerKey for x in devices_of(status.config, DEVICE.VirtualDisk)}) > 1:
        yield f"It has several disk controllers, and will boot from {status.disks[0].label}: test it."
    if status.foreign_snapshots and vm.plan.vddk and not vm.trusts_tracking(status):
        yield "Its snapshots prevent a reset of the change tracking, so every pass copies all data."
    if description.left_out:
        yield f"These parts are not imported: {'; '.join(description.left_out)}."
    if vm.plan.read_only:
        yield "The original's NICs stay connected, because the API is read-only: never power it on."


def other_vms(vm: VmImport, status: Status, index: PoolIndex) -> Iterator[str]:
    """Yield an obstacle for each other VM of the pool with the original's identity or addresses."""
    imported = index.find(vm.uuid)
    for ref, other in (index.find(*dict(vm.describe(status).macs).values()) | imported).items():
        name = f"{other['name_label']} ({other['uuid']})"
        if ref == vm.state.vm or is_held(other, ImportBlock.ROLLBACK):
            continue
        if ref not in imported:
            yield f"{name} in the pool has one of its MAC addresses: remove that NIC"
        elif is_held(other, ImportBlock.COPY):
            yield (
                "its copy in the pool belongs to another plan, or the state file is lost: use that "
                f"plan, or run `vmpool vm destroy {other['uuid']} --disks`"
            )
        else:
            yield f"it was already cut over to {name}: to import it again, run `vmpool vmware rollback`"


def _reader_obstacles(vm: VmImport, status: Status, disk: Disk) -> Iterator[str]:
    plugin = plugin_for(vm.plan, disk)
    (store,) = vm.session.read(disk.datastore, "summary")
    yield from _errors_of(partial(_check_plugin, plugin, vm.plan.vddk))
    if plugin is Plugin.VDDK:
        address = host_address(vm.session, status.runtime.host)
        yield from _errors_of(
            partial(fetch_certificate, address, vm.plan.fingerprints.get(address, ""))
        )
    elif store.type.lower().startswith(("vsan", "vvol")):
        yield f"{disk.label} is on vSAN or a vVol: use vddk, or move it to an NFS datastore"
    elif status.foreign_snapshots:
        yield f"it has the snapshot {status.foreign_snapshots[0]}: delete its snapshots, or use vddk"
    elif (disk.has_parent or not disk.is_flat) and not status.own_snapshots:
        yield f"{disk.label} is a linked clone or sparse: move it to another datastore, or use vddk"
    elif plugin is Plugin.CURL:
        yield from _missing_privileges(vm, disk.datastore, _CURL_PRIVILEGES)
    elif not disk.has_parent:
        # The content ID of a disk in use can change at any time.
        yield from _errors_of(partial(mounted_file, vm.plan, replace(disk, content_id=""), disk))
    stored = min(
        status.used_bytes, sum(x.size for x in status.disks if x.datastore == disk.datastore)
    )
    needed = max(SNAPSHOT_BYTES_MIN, 0 if status.is_off else int(stored * SNAPSHOT_FRACTION))
    if store.freeSpace < needed and not vm.plan.read_only:
        yield f"the datastore {store.name} needs {format_size(needed)} for a snapshot: free some space"


@cache
def _check_plugin(plugin: Plugin, library: str) -> None:
    is_vddk = plugin is Plugin.VDDK
    argv = ["nbdkit", plugin, "--dump-plugin", *([f"libdir={library}"] if is_vddk else [])]
    try:
        output = subprocess.run(
            argv, capture_output=True, check=True, timeout=START_TIMEOUT_S
        ).stdout
    except OSError, subprocess.SubprocessError:
        package = "nbdkit-plugin-vddk` from Debian 13's contrib" if is_vddk else "nbdkit`"
        raise OperationError(
            f"this machine lacks nbdkit's {plugin} plugin: run `apt install {package}"
        ) from None
    if is_vddk and b"vddk_library_version=" not in output:
        if not (found := sorted(Path(library).glob("lib64/libvixDiskLib.so.*"))):
            raise OperationError(
                f"{library} has no lib64/libvixDiskLib.so.*: correct vddk in the plan"
            )
        raise OperationError(
            f"this machine's nbdkit cannot load {found[0]}. That of Debian 13 loads VDDK 6.5 to 8, "
            "but not 9: set vddk in the plan to a complete VDDK 8, or use --mount"
        )


def _errors_of(check: Callable[[], object]) -> Iterator[str]:
    try:
        check()
    except OperationError as error:
        yield str(error)


def _missing_privileges(vm: VmImport, entity: Any, names: list[str]) -> Iterator[str]:
    session, manager = vm.session, vm.session.content.authorizationManager
    granted = names and session.call(
        lambda: manager.HasPrivilegeOnEntity(entity, session.key, names)
    )
    if missing := [
        name for name, is_granted in zip_longest(names, granted[: len(names)]) if not is_granted
    ]:
        yield f"{vm.plan.user} lacks privileges: grant {', '.join(missing)}"


def _network_obstacles(vm: VmImport, status: Status) -> Iterator[str]:
    if not vm.plan.read_only:  # A change of a NIC may need this.
        for entity in vm.session.read(vm.original.entity, "network")[0] or ():
            yield from _missing_privileges(vm, entity, ["Network.Assign"])
    networks = vm.networks(status)
    for group in (x for x in vm.port_groups(status) if str(x) not in networks):
        advice = f'set "{group}" under [networks] in the plan'
        if (name := vm.plan.networks.get(str(group))) and 0 < group.vlan < TRUNK:
            advice = (
                f"run `vmpool network create {shlex.quote(name)} --vlan {group.vlan}`, or {advice}"
            )
        yield f"the port group {group} has no network in the pool: {advice}"
    for _, mac in vm.describe(status).macs:
        if not is_valid_mac(mac):
            yield f"its MAC address {mac} is malformed or multicast: correct it in vSphere"


def _sr_obstacles(vm: VmImport, status: Status) -> Iterator[str]:
    kind, name, size, used = (
        vm.client.call(f"SR.get_{x}", vm.sr)
        for x in ("type", "name_label", "physical_size", "physical_utilisation")
    )
    tracked = vm.copy.change_ids(status.disks)
    new = sum(x.size for number, x in enumerate(status.disks) if number not in tracked)
    # On thick storage, the pool's snapshot needs a second volume.
    needed = (
        new + sum(x.size for x in status.disks)
        if type_or_default(kind).is_thick
        else min(new, status.used_bytes)
    )
    own = vm.copy.disks() if vm.copy.record() else {}
    needed -= sum(int(x["physical_utilisation"]) for n, x in own.items() if n not in tracked)
    if needed > (free := int(size) - int(used)):
        yield (
            f"it needs {format_size(needed)}, and the SR {name} has {format_size(max(0, free))} "
            "(SR_FULL): free some space, or choose another sr in the plan"
        )
