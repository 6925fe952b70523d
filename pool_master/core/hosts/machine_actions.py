"""API methods that act on a host's machine rather than on its guests.

The shell forwards these requests to the host or to its fence agent.
"""

from dataclasses import dataclass
from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import Audit, shell_call
from shared.xenapi.enums import Role
from shared.xenapi.refs import HostRef

_ERRORS: Final = ("CANNOT_CONTACT_HOST", "HANDLE_INVALID", "OPERATION_NOT_ALLOWED")


@call(shell_call, name="restart_agent", audit=Audit.ACTION, role=Role.POOL_OPERATOR, errors=_ERRORS)
@dataclass(frozen=True, slots=True, kw_only=True)
class HostRestartAgent:
    """Restart the agent on the host. Its VMs keep running."""

    host: HostRef


@call(
    shell_call,
    name="restart_hypervisor",
    audit=Audit.ACTION,
    role=Role.POOL_OPERATOR,
    errors=_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class HostRestartHypervisor:
    """vmpool extension: kill libvirtd on the host, and start it again. Its VMs keep running.

    The host then completes its stuck operations. Migrations and suspends in progress may fail.
    The call is refused while an SR of the host does not work or its guests are frozen.
    """

    host: HostRef


@call(
    shell_call,
    name="syslog_reconfigure",
    audit=Audit.ACTION,
    role=Role.POOL_OPERATOR,
    errors=_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class HostSyslogReconfigure:
    """Reconfigure rsyslog on the host to forward its log to `syslog_destination`.

    The destination is a key of the host's field `logging`. Without it, nothing is forwarded.
    """

    host: HostRef


@call(
    shell_call,
    name="power_on",
    audit=Audit.ACTION,
    role=Role.POOL_OPERATOR,
    errors=("HANDLE_INVALID", "HOST_IS_LIVE", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class HostPowerOn:
    """Try to power on the host through its fence agent (see the masters' `fence_file`)."""

    host: HostRef


MachineActionRequest = HostRestartAgent | HostRestartHypervisor | HostSyslogReconfigure
