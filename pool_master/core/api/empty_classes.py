"""XenAPI's classes of which this pool never has objects.

Clients list these classes after login, and give up if that fails: so the classes exist, and are empty. A class that gets
objects moves to classes.py.
"""

from typing import Final

from pool_master.core.schema.datamodel import inert

_UUID: Final = (inert("uuid", str, ""),)
_NAMED: Final = (*_UUID, inert("name_label", str, ""), inert("name_description", str, ""))
# What VDI.get_nbd_info returns: records without a reference.
_NBD_SERVER: Final = (
    inert("exportname", str, ""),
    inert("address", str, ""),
    inert("port", int, 0),
    inert("cert", str, ""),
    inert("subject", str, ""),
)

# Name, description, fields.
EMPTY_CLASSES: Final = (
    ("blob", "Binary data kept with an object", _NAMED),
    ("Cluster", "Hosts that share a clustered file system", _UUID),
    ("Cluster_host", "A host's part in a cluster", _UUID),
    ("DR_task", "The recovery of another site's VMs from their SRs", _UUID),
    ("Feature", "A new feature that is tried on some hosts", _NAMED),
    ("GPU_group", "Alike GPUs of several hosts", _NAMED),
    ("host_patch", "A patch that a host has", _NAMED),
    ("LVHD", "The administration of SRs on LVM", _UUID),
    ("network_sriov", "A network on virtual functions of an interface", _UUID),
    ("Observer", "What traces the pool's components", _NAMED),
    ("PCI", "A PCI device of a host", _UUID),
    ("PGPU", "A physical GPU", _UUID),
    ("pool_patch", "A patch that hosts can be given", _NAMED),
    ("pool_update", "An update that hosts can be given", _NAMED),
    ("probe_result", "What was found where an SR may be", _UUID),
    ("PVS_cache_storage", "Where a host caches disks that are streamed to its VMs", _UUID),
    ("PVS_proxy", "What caches the disks that are streamed to a VM", _UUID),
    ("PVS_server", "A server that streams disks to VMs", _UUID),
    ("PVS_site", "Servers that stream the same disks", _NAMED),
    ("Repository", "Where updates come from", _NAMED),
    ("SDN_controller", "What controls the pool's virtual switches", _UUID),
    ("secret", "A text that others than administrators must not read", _UUID),
    ("sr_stat", "How full an SR is", _UUID),
    ("tunnel", "A network between hosts over another one", _UUID),
    ("vdi_nbd_server_info", "Where a disk can be read by NBD", _NBD_SERVER),
    ("VGPU", "A virtual GPU of a VM", _UUID),
    ("VGPU_type", "A kind of virtual GPU", _UUID),
    ("VM_appliance", "VMs that are started and shut down together", _NAMED),
)
