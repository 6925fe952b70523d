"""Messages that read the latest measurements of a host or a VM. The shell answers them: measurements are not in the log."""

import sys
from dataclasses import dataclass
from typing import Any, Final

from pool_master.core.hosts.figures import FRACTION, Figure, figure_named
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import host_of, vm_of
from pool_master.core.rules.vifs import vifs_of
from pool_master.core.rules.vm_operations import ALLOWED_POWER_STATES
from pool_master.core.schema.datamodel import DATETIME, FLOAT, record_of, set_of, shell_call
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.errors import VmBadPowerState
from shared.xenapi.refs import HostRef, VmRef

_RECORDS: Final = set_of(record_of("data_source"))
_FAILS: Final = ("CANNOT_CONTACT_HOST", "HANDLE_INVALID")


@call(
    shell_call,
    name="get_data_sources",
    role=Role.READ_ONLY,
    returns=_RECORDS,
    errors=(*_FAILS, "VM_BAD_POWER_STATE"),
    of="VM",
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetVmDataSources:
    """Return what is measured of a running VM, each with its latest value."""

    self: VmRef


@call(
    shell_call,
    name="query_data_source",
    role=Role.READ_ONLY,
    returns=FLOAT,
    errors=(*_FAILS, "INVALID_VALUE", "VM_BAD_POWER_STATE"),
    of="VM",
)
@dataclass(frozen=True, slots=True, kw_only=True)
class QueryVmDataSource:
    """Return the latest value of one measurement of a running VM.

    `tcp_port_22` is 1 if the guest accepts connections there, 0 if not; only in networks that no host reaches.
    """

    self: VmRef
    data_source: str


@call(shell_call, name="get_data_sources", role=Role.READ_ONLY, returns=_RECORDS, errors=_FAILS)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetHostDataSources:
    """Return what is measured of a host, each with its latest value."""

    host: HostRef


@call(
    shell_call,
    name="query_data_source",
    role=Role.READ_ONLY,
    returns=FLOAT,
    errors=(*_FAILS, "INVALID_VALUE"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class QueryHostDataSource:
    """Return the latest value of one measurement of a host."""

    host: HostRef
    data_source: str


@call(
    shell_call,
    name="get_servertime",
    role=Role.READ_ONLY,
    returns=DATETIME,
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetServertime:
    """Return the time (UTC) by the clock of the pool's master."""

    host: HostRef


@call(
    shell_call,
    name="get_server_localtime",
    role=Role.READ_ONLY,
    returns=DATETIME,
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetServerLocaltime(GetServertime):
    """Return the wall-clock time in the pool's time zone. The date ends in Z, but is not in UTC.

    Clients compare it with get_servertime to find the UTC offset of new snapshot schedules.
    """


DataSourceRequest = GetVmDataSources | QueryVmDataSource | GetHostDataSources | QueryHostDataSource
MeasurementRequest = DataSourceRequest | GetServertime


def measured(pool: Pool, request: DataSourceRequest) -> tuple[Host, Vm | None]:
    """Return the host to ask, and the VM if the request is about one.

    Raises:
        HandleInvalid: there is no such object.
        VmBadPowerState: the VM does not run.
    """
    if isinstance(request, GetHostDataSources | QueryHostDataSource):
        return host_of(pool, request.host), None
    vm = vm_of(pool, request.self)
    expected = ALLOWED_POWER_STATES[VmOperation.DATA_SOURCE_OP]
    if vm.power_state not in expected:
        raise VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    return host_of(pool, vm.resident_on), vm


def nics_of(pool: Pool, vm: VmRef) -> dict[str, str]:
    """Return the bridges of a VM's network interfaces by their MACs."""
    return {
        vif.config.MAC: pool.networks[vif.config.network].config.bridge for vif in vifs_of(pool, vm)
    }


def data_source(name: str, value: float, figures: tuple[Figure, ...]) -> dict[str, Any]:
    """Return XenAPI's record of a measurement."""
    found = figure_named(name, figures)
    return {
        "name_label": name,
        "name_description": found[0].doc if found else "",
        "enabled": True,
        "standard": True,
        "units": found[0].units if found else "",
        "min": 0.0,
        # JSON has no infinity.
        "max": 1.0 if found and found[0].units == FRACTION else sys.float_info.max,
        "value": value,
    }
