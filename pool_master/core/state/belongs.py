"""What belongs to what, as foreign keys say it: by these tables `Pool.put` and `Pool.drop` keep the reverse fields."""

from typing import Final

from pool_master.core.state.network import BOND_OF, BOND_WITH, VLAN_OF, VLANS_ON
from pool_master.core.state.schedule import SCHEDULED

# For each class its fields that name other objects, by the reverse fields of those.
BELONGS: Final[dict[str, dict[str, str]]] = {
    "task": {"task.subtasks": "subtask_of"},
    "VM": {
        "VM.children": "parent",
        "VM.snapshots": "snapshot_of",
        "VM_group.VMs": "groups",
        SCHEDULED: "snapshot_schedule",
    },
    "VIF": {"VM.VIFs": "config.VM", "network.VIFs": "config.network"},
    "PIF": {"network.PIFs": "network", "host.PIFs": "host"},
    "Bond": {BOND_OF: "master", BOND_WITH: "slaves"},
    "VLAN": {VLANS_ON: "tagged_PIF", VLAN_OF: "untagged_PIF"},
    "PBD": {"SR.PBDs": "SR", "host.PBDs": "host"},
    "VDI": {"SR.VDIs": "config.SR", "VDI.children": "parent", "VDI.snapshots": "snapshot_of"},
    "VBD": {"VM.VBDs": "config.VM", "VDI.VBDs": "config.VDI"},
    "crashdump": {"VM.crash_dumps": "VM", "VDI.crash_dumps": "VDI"},
    "PUSB": {"host.PUSBs": "host", "USB_group.PUSBs": "USB_group"},
    "VUSB": {"USB_group.VUSBs": "USB_group"},
    "host_cpu": {"host.host_CPUs": "host"},
}
# Those that do not end with what they belong to.
OUTLIVING: Final = frozenset(
    {
        "SR.VDIs",
        "VDI.VBDs",
        "VDI.children",
        "VDI.snapshots",
        "VM.children",
        "VM.snapshots",
        "VM_group.VMs",
        SCHEDULED,
        "task.subtasks",
    }
)
