"""Importing XCP-ng's exports, and VMware VMs that Xen Orchestra has converted."""

import os
import re
import shutil
import xmlrpc.client
from typing import Any

import pytest

from shared.xenapi.xva import END, tar_file
from tests.e2e.sdk.transfers import MIB, ask, get
from tests.support.pool import RunningPool

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

NOTHING = "OpaqueRef:NULL"
FIRST = os.urandom(MIB)
# The XXH64 of 512 zero bytes, in XenServer's notation.
LAST, LAST_XXH64 = bytes(512), b"8BBF7F68E8C3B87C"
# The record has fields that vmpool does not know, and numbers as strings.
VM = {
    "name_label": "from Xen",
    "name_description": "<kept>",
    "memory_static_max": str(64 * MIB),
    "memory_dynamic_max": str(64 * MIB),
    "memory_dynamic_min": str(64 * MIB),
    "memory_static_min": str(32 * MIB),
    "VCPUs_max": "2",
    "VCPUs_at_startup": "2",
    "VCPUs_params": {"weight": "256"},
    "HVM_boot_policy": "BIOS order",
    "HVM_boot_params": {"firmware": "bios", "order": "dcn"},
    "HVM_shadow_multiplier": 1.0,
    "platform": {"viridian": "true", "device-model": "qemu-upstream-compat", "timeoffset": "1"},
    "domain_type": "hvm",
    "has_vendor_device": False,
    "is_a_template": False,
    "affinity": "Ref:53",
    "resident_on": "Ref:53",
    "power_state": "Halted",
    "NVRAM": {},
    "VUSBs": [],
    "PCI_bus": "",
    "recommendations": "",
    "user_version": "1",
    "other_config": {"base_template_name": "Windows 10"},
    **dict.fromkeys(("PV_args", "PV_bootloader", "PV_bootloader_args", "PV_legacy_args"), ""),
    **dict.fromkeys(("PV_kernel", "PV_ramdisk"), ""),
    **dict.fromkeys(("actions_after_reboot", "actions_after_crash"), "restart"),
    "actions_after_shutdown": "destroy",
}
VBD = {
    "VM": "Ref:0",
    "bootable": True,
    "mode": "RW",
    "qos_algorithm_type": "",
    "qos_algorithm_params": {},
    "other_config": {},
}
VDI = {
    "name_label": "root",
    "virtual_size": str(3 * MIB + 512),
    "type": "system",
    "sharable": False,
    "read_only": False,
    "other_config": {},
}
OBJECTS = {
    "Ref:0": ("VM", VM),
    "Ref:1": ("VBD", {**VBD, "VDI": "Ref:3", "userdevice": "0", "type": "Disk", "empty": False}),
    "Ref:2": (
        "VBD",
        {**VBD, "VDI": NOTHING, "userdevice": "3", "type": "CD", "empty": True, "mode": "RO"},
    ),
    "Ref:3": ("VDI", VDI),
}


def index() -> bytes:
    version = {"product_brand": "XCP-ng", "product_version": "8.3.0", "export_vsn": "2"}
    objects = [
        {"class": name, "id": ref, "snapshot": record} for ref, (name, record) in OBJECTS.items()
    ]
    text = xmlrpc.client.dumps(({"version": version, "objects": objects},))
    found = re.search(r"<param>\s*(.*)</param>", text, re.DOTALL)
    assert found is not None
    return re.sub("</?string>", "", found[1]).encode()


def test_a_vm_of_xcp_ng_gets_devices_with_which_it_boots(pool: RunningPool, xenapi: Any) -> None:
    archive = (
        tar_file("ova.xml", index())
        + tar_file("Ref:3/00000000", FIRST)
        # An empty chunk keeps the connection alive, and uses up the next number.
        + tar_file("Ref:3/00000001", b"")
        + tar_file("Ref:3/00000001.xxhash", b"EF46DB3751D8E999")
        + tar_file("Ref:3/00000004", LAST)
        + tar_file("Ref:3/00000004.xxhash", LAST_XXH64)
        + END
    )
    task = xenapi.task.create("", "")
    status, text = ask(pool, "PUT", "/import", archive, task_id=task)
    assert status == 200, text
    (vm,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    record = xenapi.VM.get_record(vm)
    assert (record["name_label"], record["name_description"]) == ("from Xen", "<kept>")
    # The guest is Windows, which has drivers for these devices.
    assert (record["platform"]["disk_type"], record["platform"]["nic_type"]) == ("sata", "e1000")
    disks = {xenapi.VBD.get_type(vbd): xenapi.VBD.get_VDI(vbd) for vbd in record["VBDs"]}
    assert get(pool, vdi=disks["Disk"])[1] == FIRST + bytes(2 * MIB) + LAST
    xenapi.VM.start(vm, False, False)
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)
    xenapi.VDI.destroy(disks["Disk"])
