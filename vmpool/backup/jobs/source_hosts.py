"""Finds the host that sends each VM's data, whose load a run limits."""

from collections.abc import Mapping

from vmpool.client.api_records import VmRecord
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tables import read_tables


def source_hosts(client: PoolClient, vms: Mapping[str, VmRecord]) -> dict[str, str]:
    """Return the host that serves the disks of each VM. All three are references.

    Any host can serve a halted VM on shared storage, so that VM stands for its own host.
    """
    hosts = {ref: vm["resident_on"] for ref, vm in vms.items() if vm["resident_on"] != NULL}
    if len(hosts) < len(vms) > 1:
        wanted = {"vbd": ["VM", "VDI", "type"], "vdi": ["SR"], "pbd": ["SR", "host"]}
        tables, attached = read_tables(client, wanted), dict[str, list[str]]()
        for pbd in tables["pbd"].values():
            attached.setdefault(pbd["SR"], []).append(pbd["host"])
        for vbd in tables["vbd"].values():
            vdi = tables["vdi"].get(vbd["VDI"]) if vbd["type"] == "Disk" else None
            if vdi and len(candidates := attached.get(vdi["SR"], [])) == 1:
                hosts.setdefault(vbd["VM"], candidates[0])
    return {ref: hosts.get(ref, ref) for ref in vms}
