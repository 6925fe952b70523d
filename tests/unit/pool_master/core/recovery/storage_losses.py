"""Pools on a SAN in which a live host loses its paths."""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log import storage_events as sev
from pool_master.core.recovery.storage_loss import decide_storage_losses
from pool_master.core.state.task import Operation
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.messages import CommandFailed, CommandSucceeded
from shared.xenapi.refs import SrRef, VbdRef, VdiRef, derive, derive_ref
from tests.support.controllers import run_until_stable
from tests.support.facts import HOST, a_pool, condition_began, condition_ended, host_ref
from tests.support.spec import Example, given
from tests.support.storage import SR, SR_UUID, an_sr, pbd_ref, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.restarts import ENABLED, guest, vm_ref

DB: Final = vm_ref("db")
DELAY_S: Final = 300


def uuid_of(sr: SrRef) -> str:
    return SR_UUID if sr == SR else derive(sr, "SR")


def a_lun(*numbers: int, sr: SrRef = SR, has_keys: bool = True) -> list[ev.Event]:
    """Return the events for an SR on a LUN to which these hosts have a path and a key."""
    events = an_sr(*numbers, sr=sr, type="lvmoiscsi")
    for number in numbers:
        access: dict[str, Any] = {"host": host_ref(number), "sr_uuid": uuid_of(sr)}
        issued = aev.SrKeyIssued(key=number if has_keys else 0, **access)
        events += [issued, aev.SrRegistrationEnded(**access), path(number, sr, is_up=True)]
    return events


def path(number: int, sr: SrRef = SR, *, is_up: bool) -> ev.Event:
    return sev.PbdPathsChanged(pbd=pbd_ref(number, sr), paths={"portal": is_up})


def inaccessible(number: int, sr: SrRef = SR) -> ev.HostConditionBegan:
    return condition_began(host_ref(number), Dependency.STORAGE, Failure.FAILS, uuid_of(sr))


def loses(number: int, sr: SrRef = SR) -> list[ev.Event]:
    return [path(number, sr, is_up=False), inaccessible(number, sr)]


def regains(number: int, sr: SrRef = SR) -> list[ev.Event]:
    return [path(number, sr, is_up=True), condition_ended(inaccessible(number, sr))]


def disk(name: str, sr: SrRef = SR, *, device: int = 0, **changes: Any) -> list[ev.Event]:
    """Return the events that give the VM `name` a disk. `changes` are `sharable` or `mode`."""
    vdi, vbd = (derive_ref(f"{name}/{device}", kind) for kind in ("VDI", "VBD"))
    created = vdi_created(VdiRef(vdi), sr=sr, sharable=changes.pop("sharable", False))
    drive = {"vm": vm_ref(name), "vdi": VdiRef(vdi), "userdevice": str(device), **changes}
    return [created, vbd_created(VbdRef(vbd), **drive)]


def a_san_pool(*facts: ev.Event, hosts: int = 2, has_keys: bool = True, **db: Any) -> Example:
    """Return a pool with high availability, in which the protected VM db runs on the first host."""
    lun = a_lun(*range(1, hosts + 1), has_keys=has_keys)
    return given(*a_pool(hosts), ENABLED, *lun, *guest("db", **db), *disk("db"), *facts).after(
        1_000
    )


def stops(example: Example) -> list[Operation]:
    """Run the controller, and return the operations in flight on the first host."""
    run_until_stable(example, decide_storage_losses)
    return [x for x in example.pool.in_flight(Operation).values() if x.host == HOST]


def answer(example: Example, operation: Operation, error: str = "", **fields: Any) -> None:
    """Let the first host report the result of an operation."""
    fields |= {
        "command_id": operation.command_id,
        "task": operation.task,
        "vm_uuid": example.vm(operation.vm).uuid,
        "incarnation": operation.incarnation,
    }
    result = CommandFailed(code=error, **fields) if error else CommandSucceeded(**fields)
    example.when_host_reports(result).then_apply()
