"""The rows of `vmpool vm list`, which add a VM's current size and IP addresses to the common row."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final

from vmpool.cli.vm.snapshot_tree import TREE_FIELDS
from vmpool.client.addresses import known_addresses
from vmpool.client.output.dates import to_iso_date
from vmpool.client.output.views import VM_FIELDS, Records, VmRow
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tables import NO_SNAPSHOTS, read_tables, read_vms

# The fields that `listed_vm` reads, by class.
TABLES: Final = {
    "vm": (
        *VM_FIELDS,
        "metrics",
        "guest_metrics",
        "VCPUs_at_startup",
        "memory_dynamic_max",
        "pending_changes",
        "tags",
        "other_config",
    ),
    "vm_metrics": ("memory_actual", "VCPUs_number"),
    "vm_guest_metrics": ("networks",),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotPlace:
    """The VM and the time of a snapshot. The field names are keys of the JSON output.

    Attributes:
        vm: the UUID of its VM, or "" if that was deleted.
        parent: the UUID of the snapshot that precedes it in its branch, or "".
        is_current: whether the VM's current state follows from this snapshot.
    """

    vm: str
    vm_name: str
    time: str
    parent: str
    is_current: bool


def place_of(ref: str, vms: Records) -> SnapshotPlace:
    """Return the place of a snapshot. `vms` has TREE_FIELDS and the UUIDs."""
    vm, parent = (vms.get(vms[ref][x], {}) for x in ("snapshot_of", "parent"))
    return SnapshotPlace(
        vm=vm.get("uuid", ""),
        vm_name=vm.get("name_label", ""),
        time=to_iso_date(vms[ref]["snapshot_time"]),
        parent=parent.get("uuid", ""),
        is_current=vm.get("parent") == ref,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedVm(VmRow):
    """One row of `vmpool vm list`. The field names are keys of the JSON output.

    Attributes:
        current_vcpus: the number of VCPUs that the guest has, or will start with. `vcpus` is the
            maximum.
        current_memory: the same for memory, in bytes. `memory` is the maximum.
        addresses: the IP addresses that the guest agent has last reported, without link-local ones.
            If there are none, the static address from the VM's creation.
        pending_changes: the `memory` (bytes) and `VCPUs` that the VM gets at its next start.
        orphaned_disks: for a snapshot whose VM was deleted, the names of its disks; otherwise None.
        snapshot: the origin of a snapshot; otherwise None.
    """

    current_vcpus: int
    current_memory: int
    addresses: tuple[str, ...]
    pending_changes: dict[str, int] = field(default_factory=dict)
    tags: tuple[str, ...] = ()
    orphaned_disks: tuple[str, ...] | None = None
    snapshot: SnapshotPlace | None = None

    @property
    def orphan_note(self) -> str:
        """A note such as "VM deleted (web disk)" for a snapshot without a VM; otherwise empty."""
        if self.orphaned_disks is None:
            return ""
        return f"VM deleted ({', '.join(self.orphaned_disks) or 'no disks'})"

    @property
    def address_summary(self) -> str:
        """The first address and the number of others, such as "192.0.2.7 +2"."""
        others = len(self.addresses) - 1
        return f"{self.addresses[0]} +{others}" if others > 0 else "".join(self.addresses)


def read_listed(client: PoolClient, *, has_snapshots: bool) -> dict[str, dict[str, Any]]:
    """Return the tables for `vm list`. Most VM records are snapshots, which are read on request."""
    tables = read_tables(client, {name: x for name, x in TABLES.items() if name != "vm"})
    fields = (*TABLES["vm"], "replication", "held_replica", *(TREE_FIELDS if has_snapshots else ()))
    where = "" if has_snapshots else NO_SNAPSHOTS
    return tables | {"vm": read_vms(client, dict.fromkeys(fields), where)}


def listed_vm(row: VmRow, tables: Mapping[str, Records]) -> ListedVm:
    """Return `row` with the VM's current size and addresses. `tables` has the fields in TABLES."""
    vm, is_active = tables["vm"][row.ref], row.power_state in {"Running", "Paused"}
    has_memory = row.power_state != "Halted"
    metrics = tables["vm_metrics"].get(vm["metrics"], {}) if has_memory else {}
    guest = tables["vm_guest_metrics"].get(vm["guest_metrics"], {}) if is_active else {}
    boot_memory = min(int(vm["memory_dynamic_max"]), row.memory) or row.memory
    pending = vm["pending_changes"]
    return ListedVm(
        **{each.name: getattr(row, each.name) for each in fields(row)},
        current_vcpus=int(metrics.get("VCPUs_number", 0)) or int(vm["VCPUs_at_startup"]),
        current_memory=int(metrics.get("memory_actual", 0)) or boot_memory,
        addresses=known_addresses(vm, guest.get("networks", {})) if is_active else (),
        pending_changes={key: int(value) for key, value in pending.items()},
        tags=tuple(vm["tags"]),
        snapshot=place_of(row.ref, tables["vm"]) if row.is_snapshot else None,
    )


def fetch_orphans(client: PoolClient, vms: Records) -> dict[str, tuple[str, ...]]:
    """Return the snapshots among `vms` whose VM was deleted, each with the names of its disks.

    These names usually show what the VM was. `vms` must have the field `snapshot_of`.
    """
    orphans: dict[str, tuple[str, ...]] = {
        ref: () for ref, vm in vms.items() if vm["is_a_snapshot"] and vm["snapshot_of"] == NULL
    }
    if orphans:
        tables = read_tables(client, {"vbd": ("VM", "VDI", "type"), "vdi": ("name_label",)})
        for vbd in tables["vbd"].values():
            if vbd["VM"] in orphans and vbd["type"] == "Disk" and vbd["VDI"] in tables["vdi"]:
                orphans[vbd["VM"]] += (tables["vdi"][vbd["VDI"]]["name_label"],)
    return orphans
