"""`vmpool vm add-pci` and `remove-pci`, and the PCI devices in `vmpool vm show`.

Each list of requests is replaced in one call. An address that was removed and added again would
lose its binding to the hardware, and a group its slot in the guest.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final

import typer

from shared.limits.names import is_pci_address
from shared.settings.definitions import PCI_ADDRESSES, PCI_GROUPS
from vmpool.client.changes import Changes
from vmpool.client.errors import NotFound, UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.pci import describe_model
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

GROUPS_PATH: Final = f"other_config:{PCI_GROUPS.key}"
ADDRESSES_PATH: Final = f"other_config:{PCI_ADDRESSES.key}"
GroupOption = Annotated[
    str, typer.Option("--group", metavar="PCI_GROUP", help="Any device of this group.")
]
AddressOption = Annotated[
    str, typer.Option("--address", metavar="ADDRESS", help="The device at this address.")
]


def add_pci(
    context: typer.Context,
    vm: VmName,
    *,
    group: GroupOption = "",
    address: AddressOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Give a VM a released PCI device, such as a GPU, at its next start.

    With --group, the VM can start on any host with a free device of the group. With --address, it
    keeps the device and the host of its first start. The guest cannot migrate or be suspended.
    """
    address, terminal = _parse_address(address, group), Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        uuid = _group_uuid(client, group)
        record = client.call("VM.get_record", ref)
        if group:
            _set_lists(client, ref, record, {GROUPS_PATH: [*_groups_of(record), uuid]})
        elif address not in _addresses_of(record):
            _set_lists(client, ref, record, {"PCI_bus": filter(None, [record["PCI_bus"], address])})
        if address and not _is_released(client, address):
            warning = f"No host has released a device at {address}, so the VM cannot start."
            terminal.print_note(f"{warning} See `vmpool pci list`.", "yellow")
        _print_requests(client, terminal, ref)


def remove_pci(
    context: typer.Context,
    vm: VmName,
    *,
    group: GroupOption = "",
    address: AddressOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Remove a PCI device from a VM. A running guest keeps the device until it stops."""
    address, terminal = _parse_address(address, group), Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        uuid = _group_uuid(client, group)
        record = client.call("VM.get_record", ref)
        if uuid in (groups := _groups_of(record)):
            groups.remove(uuid)
            _set_lists(client, ref, record, {GROUPS_PATH: groups})
        elif address in _addresses_of(record):
            _remove_address(client, ref, record, address)
        else:
            raise NotFound(
                f"{vm} requests no PCI device {address or f'of {group}'}: see `vmpool vm show {vm}`"
            )
        _print_requests(client, terminal, ref)


def _parse_address(address: str, group: str) -> str:
    """Return the full form of --address, or "" if --group was given instead."""
    if bool(address) == bool(group):
        raise UsageError("specify either --group or --address")
    full = ",".join(PCI_ADDRESSES.values.read(address))
    if address and not is_pci_address(full):
        raise UsageError(f"invalid --address {address}: use one PCI address, such as 0000:03:00.0")
    return full


def _group_uuid(client: PoolClient, group: str) -> str:
    return group and str(client.call("PCI_group.get_uuid", find(client, "PCI_group", group)))


def _groups_of(vm: Mapping[str, Any]) -> list[str]:
    return [*PCI_GROUPS.value_in(vm["other_config"])]


def _addresses_of(vm: Mapping[str, Any]) -> list[str]:
    in_field = PCI_ADDRESSES.values.read(vm["PCI_bus"])
    return [*dict.fromkeys((*in_field, *PCI_ADDRESSES.value_in(vm["other_config"])))]


def _is_released(client: PoolClient, address: str) -> bool:
    records = read_tables(client, {"PCI": ("pci_id", "passthrough_enabled")})["PCI"].values()
    return any(x["pci_id"] == address and x["passthrough_enabled"] for x in records)


def _remove_address(client: PoolClient, ref: str, vm: Mapping[str, Any], address: str) -> None:
    """Remove an address from both settings. The other entries keep their spelling."""

    def others(text: str) -> list[str]:
        return [x for x in text.split(",") if address not in PCI_ADDRESSES.values.read(x)]

    texts = {
        "PCI_bus": vm["PCI_bus"],
        ADDRESSES_PATH: vm["other_config"].get(PCI_ADDRESSES.key, ""),
    }
    lists = {k: others(x) for k, x in texts.items() if address in PCI_ADDRESSES.values.read(x)}
    _set_lists(client, ref, vm, lists)


def _set_lists(
    client: PoolClient, ref: str, vm: Mapping[str, Any], lists: Mapping[str, Iterable[str]]
) -> None:
    """Replace PCI_bus or keys of other_config, unless they differ from those in the record `vm`."""
    changes = Changes(force=True)  # A device may be requested before a host releases it.
    for path, entries in lists.items():
        field, _, key = path.partition(":")
        changes.expect("VM", ref, path, vm[field].get(key) if key else vm[field])
        if key:
            changes.set_key("VM", ref, path, ",".join(entries))
        else:
            changes.add(f"VM.set_{field}", ref, ",".join(entries))
    changes.apply(client)


def _print_requests(client: PoolClient, terminal: Terminal, ref: str) -> None:
    vm = client.call("VM.get_record", ref)
    terminal.print_json({"ref": ref, "addresses": _addresses_of(vm), "groups": _groups_of(vm)})
    requests = ", ".join(_describe_requests(client, vm)) or "no PCI device"
    terminal.print_text(f"At its next start, {vm['name_label']} gets {requests}.")


def _describe_requests(client: PoolClient, vm: Mapping[str, Any]) -> list[str]:
    uuids = _groups_of(vm)
    groups = client.call("PCI_group.get_all_records").values() if uuids else ()
    names = {group["uuid"]: group["name_label"] for group in groups}
    return [*_addresses_of(vm), *(f"a device of {names.get(uuid, uuid)}" for uuid in uuids)]


def pci_rows(client: PoolClient, vm: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the (label, text) rows for the devices that a VM record requests, and that it has."""
    records = [client.call("PCI.get_record", ref) for ref in vm["attached_PCIs"]]
    return [
        ("PCI requests", "\n".join(_describe_requests(client, vm))),
        ("PCI devices", "\n".join(f"{x['pci_id']}, {describe_model(x)}" for x in records)),
    ]
