"""API methods that return the server time, and the latest metrics of a host or VM.

The shell serves these methods, because metrics are not in the event log.
"""

import sys
from dataclasses import dataclass
from typing import Any, Final

from pool_master.core.hosts.metric_definitions import (
    FRACTION,
    MetricDefinition,
    find_metric_definition,
)
from pool_master.core.rules.allowed.vm_operations import ALLOWED_POWER_STATES
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import host_of, vm_of
from pool_master.core.schema.datamodel import DATETIME, FLOAT, record_of, set_of, shell_call
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.errors import VmBadPowerState
from shared.xenapi.refs import HostRef, VmRef

_RECORDS: Final = set_of(record_of("data_source"))
_ERRORS: Final = ("CANNOT_CONTACT_HOST", "HANDLE_INVALID")


@call(
    shell_call,
    name="get_data_sources",
    role=Role.READ_ONLY,
    returns=_RECORDS,
    errors=(*_ERRORS, "VM_BAD_POWER_STATE"),
    of="VM",
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetVmDataSources:
    """Return the data sources (metrics) of a running VM, each with its latest value.

    The values cover the last 5 seconds.
    """

    self: VmRef


@call(
    shell_call,
    name="query_data_source",
    role=Role.READ_ONLY,
    returns=FLOAT,
    errors=(*_ERRORS, "INVALID_VALUE", "VM_BAD_POWER_STATE"),
    of="VM",
)
@dataclass(frozen=True, slots=True, kw_only=True)
class QueryVmDataSource:
    """Return the latest value of one data source of a running VM.

    `tcp_port_22` is 1 if the guest accepts connections on that port, and 0 otherwise. It is
    available only on networks that no host can reach. Other ports work in the same way. The host
    probes the guest as a neighbor on the same internal network. For the other data sources, see
    docs/how-to/monitoring.md.
    """

    self: VmRef
    data_source: str


@call(shell_call, name="get_data_sources", role=Role.READ_ONLY, returns=_RECORDS, errors=_ERRORS)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetHostDataSources:
    """Return the data sources (metrics) of a host, each with its latest value.

    The values cover the last 5 seconds. See docs/how-to/monitoring.md.
    """

    host: HostRef


@call(
    shell_call,
    name="query_data_source",
    role=Role.READ_ONLY,
    returns=FLOAT,
    errors=(*_ERRORS, "INVALID_VALUE"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class QueryHostDataSource:
    """Return the latest value of one data source of a host."""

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
    """Return the current time of the pool's master, in UTC."""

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
MetricsRequest = DataSourceRequest | GetServertime


def resolve_metrics_target(pool: Pool, request: DataSourceRequest) -> tuple[Host, Vm | None]:
    """Return the host to query, and the VM, or None if the request is about a host.

    Raises:
        HandleInvalid: the host or VM does not exist.
        VmBadPowerState: the VM is not running.
    """
    if isinstance(request, GetHostDataSources | QueryHostDataSource):
        return host_of(pool, request.host), None
    vm = vm_of(pool, request.self)
    expected = ALLOWED_POWER_STATES[VmOperation.DATA_SOURCE_OP]
    if vm.power_state not in expected:
        raise VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    return host_of(pool, vm.resident_on), vm


def data_source_record(
    name: str, value: float, definitions: tuple[MetricDefinition, ...]
) -> dict[str, Any]:
    """Return the XenAPI `data_source` record for a metric and its value.

    The description and units are empty if no entry of `definitions` matches the name.
    """
    match = find_metric_definition(name, definitions)
    return {
        "name_label": name,
        "name_description": match[0].doc if match else "",
        "enabled": True,
        "standard": True,
        "units": match[0].units if match else "",
        "min": 0.0,
        # JSON has no infinity.
        "max": 1.0 if match and match[0].units == FRACTION else sys.float_info.max,
        "value": value,
    }
