"""Declares VM.add_disk, and the two steps in which the leader executes it (steps.py)."""

import json
from dataclasses import dataclass
from typing import Annotated, Final

from pool_master.core.devices.vbd import choose_userdevice
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import vm_of
from pool_master.core.schema.datamodel import ref_to, shell_call
from pool_master.core.schema.default_records import OWNER, PLAIN_VBD, disk_record
from pool_master.core.vm.cloning import sr_for_template_disk
from pool_master.core.vm.installation.plan import call_id
from pool_master.core.vm.installation.steps import Calls
from shared.limits.ranges import DISK_SIZE_RANGE
from shared.xenapi.enums import PowerState, Role
from shared.xenapi.methods import APPLY_CHANGES, RESULT_PREFIX
from shared.xenapi.refs import SrRef, VdiRef, VmRef, derive_ref, is_null

ADD_DISK: Final = "VM.add_disk"
_FIELD: Final = "disk"


@call(
    shell_call,
    name="add_disk",
    role=Role.VM_ADMIN,
    returns=ref_to("VDI"),
    errors=(
        *("DEFAULT_SR_NOT_FOUND", "INSTALLATION_INTERRUPTED", "INVALID_VALUE", "SR_FULL"),
        "VM_WOULD_NOT_START",
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class AddDisk:
    """vmpool extension: create an empty disk and attach it to the VM, or leave nothing.

    A null `SR` is the default SR. An empty `name_label` or `userdevice` is chosen by the pool. With
    `plug`, a running guest gets the disk immediately. Without `force`, the disk must not leave the
    VM unable to start. The call also fails with the errors of VDI.create, VBD.create and VBD.plug.
    The disk remains after VM_PCI_BUS_FULL, and if the leader changes during the plug. The rules are
    those of pool.apply_changes. The result is the new VDI.
    """

    self: VmRef
    SR: SrRef
    virtual_size: Annotated[int, DISK_SIZE_RANGE]
    name_label: str = ""
    userdevice: str = ""
    plug: bool = True
    force: bool = False


def added_disk(identity: str) -> VdiRef:
    """Return the disk that the call with the ID `identity` creates."""
    return VdiRef(derive_ref(call_id(identity, _FIELD, "VDI.create"), "VDI/0"))


def create_disk(request: AddDisk, calls: Calls) -> None:
    """Start to create the disk."""
    vm = vm_of(calls.pool, request.self)
    device = choose_userdevice(calls.pool, vm.ref, request.userdevice)
    name = request.name_label or f"{vm.config.name_label} disk {device}"
    sr = sr_for_template_disk(calls.pool, "").ref if is_null(request.SR) else request.SR
    calls.call(_FIELD, "VDI.create", disk_record(name, sr, request.virtual_size))


def attach_disk(request: AddDisk, vdi: VdiRef, calls: Calls) -> None:
    """Attach the new disk, and start its plug. A plug that fails removes the VBD again."""
    vbd = {"VM": request.self, "VDI": vdi, "userdevice": request.userdevice}
    changes = [json.dumps(["VBD.create", PLAIN_VBD | vbd | {"other_config": {OWNER: ""}}])]
    if request.plug and vm_of(calls.pool, request.self).power_state is PowerState.RUNNING:
        changes.append(json.dumps(["VBD.plug", f"{RESULT_PREFIX}0"]))
    calls.call(_FIELD, APPLY_CHANGES, changes, [], request.force)
