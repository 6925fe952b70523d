"""Describes a VM's disks, CD drives, NICs and PCI devices for `vmpool vm show`."""

from typing import Any, Final

from shared.xenapi.virtual_hardware import IOPS, KBPS, RATE_LIMIT
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import NULL, PoolClient, read_sr_names

_FILTER_STATES: Final = {
    "applied": " (applied, {dropped} packets dropped)",
    "pending": " (the host has not applied the latest rules, {dropped} packets dropped)",
    "unknown": " (the host does not respond)",
}


def device_rows(client: PoolClient, vm: dict[str, Any]) -> list[tuple[str, str]]:
    """Return a (label, text) row per device type of a VM record, with one line per device.

    The labels are "storage", "drives", "interfaces", "security groups" and those of `pci_rows`.
    Types without a device are omitted.
    """
    devices = [client.call("VBD.get_record", ref) for ref in vm["VBDs"]]
    devices.sort(key=lambda device: int(device["userdevice"]))
    interfaces = [client.call("VIF.get_record", ref) for ref in vm["VIFs"]]
    interfaces.sort(key=lambda interface: int(interface["device"]))
    addresses = {}
    if interfaces and vm["guest_metrics"] != NULL:
        addresses = client.call("VM_guest_metrics.get_networks", vm["guest_metrics"])
    disks = [_describe_disk(client, device) for device in devices if device["type"] == "Disk"]
    drives = [_describe_disk(client, device) for device in devices if device["type"] == "CD"]
    networks = [_describe_nic(client, interface, addresses) for interface in interfaces]
    lines = (
        ("storage", disks),
        ("drives", drives),
        ("interfaces", networks),
        ("security groups", _describe_groups(client, interfaces)),
    )
    return [(name, "\n".join(found)) for name, found in lines if found] + _pci_rows(client, vm)


def _pci_rows(client: PoolClient, vm: dict[str, Any]) -> list[tuple[str, str]]:
    """Call `pci_rows` only if the VM may have PCI devices, because its imports are slow."""
    has_keys = any(key.startswith("pci") for key in vm["other_config"])
    if not (has_keys or vm["PCI_bus"] or vm["attached_PCIs"]):
        return []
    from vmpool.cli.vm.pci import pci_rows

    return [(label, text) for label, text in pci_rows(client, vm) if text]


def _describe_disk(client: PoolClient, device: dict[str, Any]) -> str:
    if device["VDI"] == NULL:
        return "empty"
    disk = client.call("VDI.get_record", device["VDI"])
    sr = read_sr_names(client)[disk["SR"]]
    name, size = disk["name_label"] or disk["uuid"], format_size(int(disk["virtual_size"]))
    exclusion = "excluded from backups" if device.get("exclude_from_backups") else ""
    return ", ".join(filter(None, [name, size, f"in {sr}", describe_limit(device), exclusion]))


def describe_limit(device: dict[str, Any]) -> str:
    """Return a phrase such as "limited to 10 MiB/s" for a VBD or VIF record, or ""."""
    params = device["qos_algorithm_params"] if device["qos_algorithm_type"] == RATE_LIMIT else {}
    kib, iops = (int(x) if (x := params.get(key, "")).isdecimal() else 0 for key in (KBPS, IOPS))
    rates = [f"{format_size(kib * 1024)}/s" if kib else "", f"{iops} IOPS" if iops else ""]
    return f"limited to {' and '.join(filter(None, rates))}" if kib or iops else ""


def _describe_nic(client: PoolClient, interface: dict[str, Any], addresses: dict[str, str]) -> str:
    network = client.call("network.get_record", interface["network"])
    key_prefix = f"{interface['device']}/ip"
    found = dict.fromkeys(
        address for key, address in sorted(addresses.items()) if key.startswith(key_prefix)
    )
    place = f"in {network['name_label'] or network['bridge']}"
    link = ["disconnected"] if interface.get("disconnected") else []
    return ", ".join(
        filter(None, [interface["MAC"], place, *link, describe_limit(interface), *found])
    )


def _describe_groups(client: PoolClient, interfaces: list[dict[str, Any]]) -> list[str]:
    """Return a line for each NIC with security groups."""
    filtered, lines = [x for x in interfaces if x.get("security_groups")], []
    status = client.call("VM.get_filter_status", filtered[0]["VM"]) if filtered else {}
    for interface in filtered:
        found = status.get(interface["device"], {})
        state = _FILTER_STATES.get(found.get("state", ""), "").format_map(found)
        lines.append(f"NIC {interface['device']}: {', '.join(interface['security_groups'])}{state}")
    return lines
