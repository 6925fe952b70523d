"""Names what a user has asked for, where a method's first event or operation says something else.

A request can be carried out by another operation, or by several: a change of a NIC's filter plugs
the NIC again, and a failover begins with a snapshot. These are the steps beneath the headline.
"""

from typing import Final

# The event that describes a command, which also creates tasks or other objects.
MAIN_EVENTS: Final = {
    "VM.uninstall": "VmDestroyed",
    "VM.fail_over": "VdisSwapped",
    "network.create_with_VLAN": "NetworkCreated",
    "network.create_with_bond": "NetworkCreated",
    "network.uninstall": "NetworkDeletionRequested",
    "network.destroy": "NetworkDestroyed",
}
# The words before the sentence of such an event, if that alone does not name the request.
INTRODUCTIONS: Final = {"VM.fail_over": "failed over {VM} to its replica"}
# The first sentence of a backup or an export that a user's own program copies, by purpose.
COPY_INTRODUCTIONS: Final = {
    "backup": "began a backup of {VM}",
    "export": "began an export of {VM}",
}
_FILTER: Final = "change|changed|the {} of {{VIF}} of {{VM}}"
_MEMORY: Final = "change|changed|the memory of {VM}"
# The infinitive, the past tense and the object. A class in braces is the request's first object of
# that class.
METHOD_PHRASES: Final = {
    "host.adopt": "adopt|adopted|{VM} on {host}",
    "host.reboot": "reboot|rebooted|{host}",
    "host.shutdown": "shut down|shut down|{host}",
    "VM.set_VCPUs_number_live": "change|changed|the number of CPUs of {VM}",
    "VM.add_to_VCPUs_params_live": "change|changed|the CPU limits of {VM}",
    "VM.send_sysrq": "send|sent|a SysRq key to {VM}",
    "VM.send_trigger": "send|sent|a trigger to {VM}",
    "VM.set_memory_dynamic_range": _MEMORY,
    "VM.set_memory_dynamic_max": _MEMORY,
    "VM.set_memory_dynamic_min": _MEMORY,
    "VM.set_memory_dynamic_max_live": _MEMORY,
    "VM.set_memory_dynamic_min_live": _MEMORY,
    "VM.resize": "resize|resized|{VM}",
    "VM.assert_can_migrate": "check|checked|whether {VM} can migrate to another pool",
    "VM.fail_over_site": "fail over|failed over|{VM} to this pool",
    "VM.complete_replica": "complete|completed|a replica of {VM}",
    "VM.set_replica_disks": "prepare|prepared|a replica of {VM}",
    "VUSB.uninstall_all": "remove|removed|the USB devices of {VM}",
    "Bond.create": "create|created|a bond on {host}",
    "Bond.destroy": "delete|deleted|a bond on {host}",
    "VLAN.create": "create|created|a VLAN on {host}",
    "VLAN.destroy": "delete|deleted|a VLAN on {host}",
    "VIF.move": "move|moved|{VIF} of {VM} to another network",
    "VIF.reconfigure": "change|changed|{VIF} of {VM}",
    "VIF.uninstall": "remove|removed|{VIF} of {VM}",
    "VIF.set_disconnected": _FILTER.format("link state"),
    "VIF.set_security_groups": _FILTER.format("security groups"),
    "VIF.set_locking_mode": _FILTER.format("locking mode"),
    **{
        f"VIF.{verb}_{field}": _FILTER.format(label)
        for verb in ("set", "add", "remove")
        for field, label in (
            ("ipv4_allowed", "allowed IPv4 addresses"),
            ("ipv6_allowed", "allowed IPv6 addresses"),
            ("trunks", "VLAN trunks"),
        )
    },
    "SR.reattach": "reattach|reattached|the SR {SR}",
    "SR.relocate": "relocate|relocated|the SR {SR}",
    "SR.uninstall": "disconnect|disconnected|the SR {SR} from the pool",
    "VDI.revert": "revert|reverted|the disk {VDI}",
    "VBD.uninstall": "remove|removed|{VBD} from {VM}",
}
