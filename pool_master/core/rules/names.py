"""The names of objects in messages for people."""

from typing import Final

from pool_master.core.state.alert import Alert
from pool_master.core.state.network import Network, Pif, Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd, Sr, Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.alerts.catalog import ALERT_TYPES
from shared.xenapi.refs import PbdRef, VbdRef
from shared.xenapi.wording import readable

_NAMED_CLASSES: Final = ("VM", "host", "SR", "VDI", "network", "VBD", "VIF", "PIF", "PBD")


def sr_name(pool: Pool, sr: Sr) -> str:
    """Return an SR's name, followed by " on HOST" if it is local and another SR has that name.

    The CLI accepts this form as the name of the SR, so it also works in a suggested command.
    """
    name = sr.name_label
    if sr.shared or not any(x.name_label == name and x.ref != sr.ref for x in pool.srs.values()):
        return name
    hosts = (pool.pbds[PbdRef(ref)].host for ref in pool.linked_refs("SR.PBDs", sr.ref))
    host = next(filter(None, map(pool.hosts.get, hosts)), None)
    return f"{name} on {host.name_label}" if host else name


def alert_text(pool: Pool, name: str, obj_uuid: str, body: str) -> str:
    """Return the text that is stored for an alert. A client's own kind of alert is unchanged."""
    if name not in ALERT_TYPES:
        return body
    names = [vm.config.name_label] if (vm := pool.vm_of_uuid(obj_uuid)) else []
    return readable(body, lambda ref: _name_in_message(pool, ref, obj_uuid), names=names)


def has_text(pool: Pool, alert: Alert, body: str) -> bool:
    """Return whether raising the alert again with `body` would leave its text unchanged."""
    return alert.body == alert_text(pool, alert.name, alert.obj_uuid, body)


def _name_in_message(pool: Pool, ref: str, subject_uuid: str) -> str | None:  # noqa: PLR0911 - one return per case
    """Return an object's name for a message about the object `subject_uuid`; None if unknown.

    Other VMs and their disks are given by UUID, which the API hides from scoped roles (I32).
    """
    tables = (pool.tables[name] for name in _NAMED_CLASSES)
    match record := next((table[ref] for table in tables if ref in table), None):
        case Vm():
            return record.config.name_label if record.uuid == subject_uuid else f"VM {record.uuid}"
        case Vdi():
            vbds = (pool.vbds[VbdRef(x)] for x in pool.linked_refs("VDI.VBDs", ref))
            is_own = any(pool.vms[vbd.config.VM].uuid == subject_uuid for vbd in vbds)
            return record.config.name_label if is_own else f"disk {record.uuid}"
        case Vbd():
            return f"drive {record.config.userdevice}"
        case Vif():
            return f"network interface {record.config.device}"
        case Sr():
            return sr_name(pool, record)
        case Pbd():
            return _name_in_message(pool, record.SR, subject_uuid)
        case Pif():
            return record.device
        case Network():
            return record.config.name_label
        case _:
            return record and str(record.name_label)
