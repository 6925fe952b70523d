"""Builds the events that record disclosures and denials, with the object and its VM.

A client's text never reaches an event. An object is recorded only if it exists, and then by its own
reference.

See docs/design/monitoring.md#disclosures-and-denials.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

from pool_master.core.api.change_sets import ApplyChanges
from pool_master.core.log import access_events as aev
from pool_master.core.log.events import Event
from pool_master.core.rules.access.rights import find_object
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.schema.datamodel import ApiMethod, Audit, Kind
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import VmBackup
from pool_master.core.state.storage import Crashdump, Vbd, Vdi
from pool_master.core.state.task import Task
from pool_master.core.state.usb import Vusb
from pool_master.core.state.vm import Console, Vm, VmGuestMetrics, VmMetrics
from pool_master.core.state.vtpm import Vtpm
from shared.xenapi.errors import HandleInvalid, OperationBlocked, PermissionDenied, UuidInvalid
from shared.xenapi.refs import NULL, NULL_VM, REF_PREFIX, VmRef

# Longer than any reference or UUID.
TARGET_CHARACTERS_MAX: Final = 64
_REFERENCE: Final = re.compile(rf"{REF_PREFIX}[\w-]+")
_NOT_FOUND_CODES: Final = (HandleInvalid.code, UuidInvalid.code)


def target_of_call(api_method: ApiMethod, values: Sequence[Any]) -> str:
    """Return the reference that a call's unvalidated parameters name first, or "".

    In a record, such as the parameter of `VBD.create`, this is the field `VM` or `SR`.
    """
    if api_method.request is ApplyChanges:
        return found[0] if (found := _REFERENCE.search(str(values[:1]))) else ""
    for parameter, value in zip(api_method.parameters, values, strict=False):
        if parameter.type.kind is Kind.RECORD and isinstance(value, dict):
            ref = value.get("VM") or value.get("SR")
            return ref if isinstance(ref, str) else ""
        if parameter.type.kind is Kind.REF:
            return value if isinstance(value, str) else ""
    return ""


def denial_of(
    pool: Pool, error: Sequence[str], *, method: str, target: str, hides_objects: bool
) -> tuple[aev.AccessDenied, str] | None:
    """Return the event for a failed request and the name of its object, if it was a denial.

    A hidden object is reported as nonexistent (I32). For a user from whom objects are hidden, a
    request for a nonexistent object is therefore recorded too. Otherwise the growth of the log
    would show that user which objects exist.

    Args:
        error: the XenAPI error code, followed by its parameters.
        target: the reference or UUID that the request names, or "".
        hides_objects: the user has only scoped roles.
    """
    code = error[0]
    if hides_objects and code in _NOT_FOUND_CODES:
        target = error[-1]
    elif code == OperationBlocked.code and ".assert_" not in method:  # These only ask.
        target = error[1]
    elif code != PermissionDenied.code:
        return None
    target = target[:TARGET_CHARACTERS_MAX].removeprefix(REF_PREFIX)
    ref, vms = _resolve(pool, target)
    return aev.AccessDenied(method=method, error=code, ref=ref, vm=vms[0]), target


def access_events(
    pool: Pool, audit: Audit, *, method: str, target: str, name: str = ""
) -> list[Event]:
    """Return the events for a disclosure or an action: one for each VM of the object `target`.

    The list is empty for the kinds of `audit` that are counted or not recorded here. `name` is that
    of the stored credentials in a `SecretRead`.
    """
    ref, vms = _resolve(pool, target[:TARGET_CHARACTERS_MAX].removeprefix(REF_PREFIX))
    match audit:
        case Audit.GUEST_DATA:
            return [aev.DataRead(method=method, ref=ref, vm=vm) for vm in vms]
        case Audit.SECRET:
            return [aev.SecretRead(method=method, ref=ref, vm=vm, name=name) for vm in vms]
        case Audit.ACTION:
            return [aev.ActionRequested(method=method, ref=ref, vm=vm) for vm in vms]
        case Audit.HOST_LOGS:
            return [aev.HostLogsRead(method=method, ref=ref)]
        case Audit.NOTHING | Audit.OWN_EVENT | Audit.AUDIT_LOG:
            return []


def _resolve(pool: Pool, uuid: str) -> tuple[str, list[VmRef]]:
    """Return the reference of an object and its VMs, with null references for what is missing."""
    found = find_object(pool, uuid) if uuid else None
    if found is None:
        return NULL, [NULL_VM]
    vms = (vm for ref in _vms_of(pool, found[1]) if (vm := pool.vms.get(ref)))
    origins = (pool.vms.get(vm.snapshot_of, vm).ref for vm in vms)
    return found[1].ref, list(dict.fromkeys(origins)) or [NULL_VM]


def _vms_of(pool: Pool, record: Any) -> list[VmRef]:  # noqa: PLR0911 - one return per case
    """Return the VMs or snapshots to which an object belongs. References may be null."""
    match record:
        case Vm():
            return [record.ref]
        case Vdi():
            origin = pool.vdis.get(record.snapshot_of)
            return _vms_of_disk(pool, record) or (_vms_of_disk(pool, origin) if origin else [])
        case Vbd() | Vif():
            return [record.config.VM]
        case VmMetrics() | VmGuestMetrics() | Task():
            return [record.vm]
        case Console() | Vtpm() | Vusb() | Crashdump():
            return [record.VM]
        case VmBackup():
            return [VmRef(pool.uuids.get(("VM", record.VM_uuid), NULL_VM))]
        case _:
            return []


def _vms_of_disk(pool: Pool, vdi: Vdi) -> list[VmRef]:
    """Return the VMs that have a disk as a drive, a crash dump or a suspend image."""
    dumps = pool.linked_refs("VDI.crash_dumps", vdi.ref)
    return [
        *(vbd.config.VM for vbd in vbds_of_vdi(pool, vdi.ref)),
        *(pool.tables["crashdump"][ref].VM for ref in dumps),
        *([] if vdi.image_of == NULL_VM else [vdi.image_of]),
    ]
