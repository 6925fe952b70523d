"""Compares a complete pool with the model: records, advertised operations, and guests.

Each difference is returned as a sentence. The model omits objects that no client requested: default
templates, hidden base disks and suspend images. It also omits background merges
(docs/design/storage.md#merges): a call must have the same result whether or not it meets a merge.
"""

from typing import Any, Final

from pool_master.core.storage.coalescing import LABEL as MERGE_LABEL
from shared.protocol.messages import DomainState
from tests.property.reference.model import Model
from tests.property.reference.rules import ALIVE, NULL, STATES, UNADVERTISED
from tests.property.whole_pool import Sight, WholePool

ADVERTISED: Final = tuple(name for name in STATES if name not in UNADVERTISED)
MADE_BY_THE_POOL: Final = ("suspend", "crashdump")
STANDING: Final = {"Running": DomainState.RUNNING, "Paused": DomainState.PAUSED}


def differences(pool: WholePool, model: Model) -> list[str]:
    """Say in what they differ."""
    sight = pool.look("VM", "VDI", "VBD", "VIF", "host")
    there = {name: of_users(sight, name) for name in ("VM", "VDI", "VBD", "VIF")}
    vms, vdis, vbds, vifs = there.values()
    wrong = [
        *unlike("VM", set(vms), set(model.vms)),
        *unlike("VDI", set(vdis), set(model.vdis)),
        *unlike("VBD", set(vbds), set(model.vbds)),
        *unlike("VIF", set(vifs), set(model.vifs)),
    ]
    if wrong:
        return wrong
    is_busy = any(record["current_operations"] for record in vdis.values())
    merges = running_merges(pool) if is_busy else []
    return [
        *[each for ref, record in vms.items() for each in of_vm(model, ref, record)],
        *[each for ref, record in vbds.items() for each in of_vbd(model, ref, record)],
        *[each for ref, record in vifs.items() for each in of_vif(model, ref, record)],
        *[each for ref, record in vdis.items() for each in of_vdi(model, ref, record, merges)],
        *of_hypervisors(sight, model, vms),
    ]


def running_merges(pool: WholePool) -> list[str]:
    """Return the tasks of the background merges that have not ended."""
    return [
        ref
        for ref, task in pool.records("task").items()
        if task["name_label"] == MERGE_LABEL and task["status"] in {"pending", "cancelling"}
    ]


def of_users(sight: Sight, name: str) -> dict[str, dict[str, Any]]:
    """Return what users have of a class."""
    records = sight.records[name]
    match name:
        case "VM":
            return {
                ref: each
                for ref, each in records.items()
                if not each["is_default_template"] and not each["is_control_domain"]
            }
        case "VDI":
            return {
                ref: each
                for ref, each in records.items()
                if each["managed"] and each["type"] not in MADE_BY_THE_POOL
            }
        case _:
            return records


def unlike(name: str, there: set[str], wanted: set[str]) -> list[str]:
    return [
        *[f"{name} {ref} should not be there" for ref in sorted(there - wanted)],
        *[f"{name} {ref} should be there" for ref in sorted(wanted - there)],
    ]


def compared(what: str, pairs: dict[str, tuple[Any, Any]]) -> list[str]:
    return [
        f"{what}: {name} is {there!r}, not {wanted!r}"
        for name, (there, wanted) in pairs.items()
        if there != wanted
    ]


def of_vm(model: Model, ref: str, record: dict[str, Any]) -> list[str]:
    vm = model.vms[ref]
    memory = ("static_min", "dynamic_min", "dynamic_max", "static_max")
    allowed = {name for name in ADVERTISED if not model.operation_error(ref, name)}
    return compared(
        f"VM {ref}",
        {
            "power_state": (record["power_state"], vm.power_state),
            "resident_on": (record["resident_on"], vm.host),
            "scheduled_to_be_resident_on": (record["scheduled_to_be_resident_on"], NULL),
            "current_operations": (record["current_operations"], {}),
            "has a domain": (int(record["domid"]) != -1, vm.power_state in ALIVE),
            "is_a_template": (record["is_a_template"], vm.is_template),
            "is_a_snapshot": (record["is_a_snapshot"], bool(vm.snapshot_of)),
            "memory": (tuple(int(record[f"memory_{name}"]) for name in memory), vm.memory),
            "VCPUs_max": (int(record["VCPUs_max"]), vm.vcpus_max),
            "VCPUs_at_startup": (int(record["VCPUs_at_startup"]), vm.vcpus),
            "VCPUs_params": (record["VCPUs_params"], vm.params),
            "allowed_operations": (set(record["allowed_operations"]) & set(ADVERTISED), allowed),
        },
    )


def of_vbd(model: Model, ref: str, record: dict[str, Any]) -> list[str]:
    vbd = model.vbds[ref]
    can = {
        "plug": model.vbd_plug(ref),
        "unplug": model.vbd_unplug(ref),
        "eject": model.vbd_eject(ref),
    }
    allowed = {name for name, foreseen in can.items() if foreseen.effect is not None}
    return compared(
        f"VBD {ref}",
        {
            "VDI": (record["VDI"], vbd.vdi or NULL),
            "empty": (record["empty"], not vbd.vdi),
            "userdevice": (record["userdevice"], str(vbd.number)),
            "currently_attached": (record["currently_attached"], vbd.attached),
            "current_operations": (record["current_operations"], {}),
            "allowed_operations": (set(record["allowed_operations"]) & set(can), allowed),
        },
    )


def of_vif(model: Model, ref: str, record: dict[str, Any]) -> list[str]:
    vif = model.vifs[ref]
    can = {"plug": model.vif_plug(ref), "unplug": model.vif_unplug(ref)}
    allowed = {name for name, foreseen in can.items() if foreseen.effect is not None}
    return compared(
        f"VIF {ref}",
        {
            "network": (record["network"], vif.network),
            "device": (record["device"], str(vif.number)),
            "currently_attached": (record["currently_attached"], vif.attached),
            "current_operations": (record["current_operations"], {}),
            "allowed_operations": (set(record["allowed_operations"]) & set(can), allowed),
        },
    )


def of_vdi(model: Model, ref: str, record: dict[str, Any], merges: list[str]) -> list[str]:
    vdi = model.vdis[ref]
    operations = {task: x for task, x in record["current_operations"].items() if task not in merges}
    return compared(
        f"VDI {ref}",
        {
            "virtual_size": (int(record["virtual_size"]), vdi.size),
            "read_only": (record["read_only"], vdi.read_only and not vdi.is_a_snapshot),
            "current_operations": (operations, {}),
        },
    )


def of_hypervisors(sight: Sight, model: Model, vms: dict[str, Any]) -> list[str]:
    """What runs, where, and with which devices: as the hypervisors say."""
    wrong: list[str] = []
    hosts = {host["uuid"]: ref for ref, host in sight.records["host"].items()}
    there = {
        seen.vm_uuid: (hosts[uuid], seen)
        for uuid, domains in sight.domains.items()
        for seen in domains
    }
    for ref, record in vms.items():
        vm, found = model.vms[ref], there.pop(record["uuid"], None)
        if found is None:
            wrong += [f"VM {ref} has no domain"] if vm.power_state in ALIVE else []
            continue
        host, seen = found
        attached = sum(vbd.attached for vbd in model.vbds_of(ref))
        nics = sum(vif.attached for vif in model.vifs_of(ref))
        wanted = (vm.host, STANDING.get(vm.power_state), attached, nics)
        is_so = (host, seen.state, len(seen.disks or ()), len(seen.nics))
        wrong += compared(f"domain of {ref}", {"host, state, disks, nics": (is_so, wanted)})
    return wrong + [f"a domain of nobody: {uuid}" for uuid in there]


def left_over(pool: WholePool) -> list[str]:
    """Return what there still is, once everything has been destroyed."""
    sight = pool.look("VM", "VDI", "VBD", "VIF", "host", "host_metrics", "task")
    left = [f"{name} {ref}" for name in ("VDI", "VBD", "VIF") for ref in sight.records[name]]
    left += [f"VM {ref}" for ref in of_users(sight, "VM")]
    left += [f"domain {seen.vm_uuid}" for each in sight.domains.values() for seen in each]
    left += [f"file {name}" for name in pool.files()]
    left += [
        f"task {task['name_label']} is {task['status']}"
        for task in sight.records["task"].values()
        if task["status"] in {"pending", "cancelling"}
    ]
    for ref, host in sight.records["host"].items():
        total = int(sight.records["host_metrics"][host["metrics"]]["memory_total"])
        free = int(pool.call("host.compute_free_memory", ref))
        left += [f"{total - free} bytes of host {ref}"] if free != total else []
        left += [f"resident on {ref}: {vm}" for vm in host["resident_VMs"]]
    return [*left, *pool.defects()]
