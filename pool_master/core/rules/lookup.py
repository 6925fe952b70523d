"""Looks up records by reference, and raises XenAPI's HANDLE_INVALID for unknown references."""

from pool_master.core.state.host import Host
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vdi
from pool_master.core.state.table import Records
from pool_master.core.state.task import Task
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import HandleInvalid
from shared.xenapi.refs import (
    HostRef,
    NetworkRef,
    SrRef,
    TaskRef,
    VdiRef,
    VmRef,
)


def lookup_record[K: str, V](table: Records[K, V], object_class: str, ref: K) -> V:
    """Return the record with this reference. `object_class` is the XenAPI class for the error.

    Raises:
        HandleInvalid: the table has no such record.
    """
    record = table.get(ref)
    if record is None:
        raise HandleInvalid(object_class, ref)
    return record


def vm_of(pool: Pool, ref: VmRef) -> Vm:
    """Return the VM.

    Raises:
        HandleInvalid: the reference is unknown.
    """
    return lookup_record(pool.vms, "VM", ref)


def host_of(pool: Pool, ref: HostRef) -> Host:
    """Return the host.

    Raises:
        HandleInvalid: the reference is unknown.
    """
    return lookup_record(pool.hosts, "host", ref)


def task_of(pool: Pool, ref: TaskRef) -> Task:
    """Return the task.

    Raises:
        HandleInvalid: the reference is unknown.
    """
    return lookup_record(pool.tasks, "task", ref)


def network_of(pool: Pool, ref: NetworkRef) -> Network:
    """Return the network.

    Raises:
        HandleInvalid: the reference is unknown.
    """
    return lookup_record(pool.networks, "network", ref)


def sr_of(pool: Pool, ref: SrRef) -> Sr:
    """Return the SR.

    Raises:
        HandleInvalid: the reference is unknown.
    """
    return lookup_record(pool.srs, "SR", ref)


def vdi_of(pool: Pool, ref: VdiRef) -> Vdi:
    """Return the VDI.

    Raises:
        HandleInvalid: the reference is unknown.
    """
    return lookup_record(pool.vdis, "VDI", ref)
