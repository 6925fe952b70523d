"""API methods that read the state of a host's fence device and storage heartbeat."""

from dataclasses import dataclass

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, shell_call
from shared.xenapi.enums import Role
from shared.xenapi.refs import HostRef


@call(
    shell_call,
    name="get_fence_status",
    returns=STRING,
    role=Role.POOL_OPERATOR,
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetFenceStatus:
    """vmpool extension: query the host's fence device for its power status, and change nothing.

    The result is on, off, failed (the fence agent has failed or timed out), miswired (the device
    has reported off for the running host before), or none (no device is configured). The call runs
    the host's fence agent with the action `status`.
    """

    host: HostRef


@call(
    shell_call,
    name="read_storage_heartbeat",
    returns=STRING,
    role=Role.POOL_OPERATOR,
    errors=("CANNOT_CONTACT_HOST", "HANDLE_INVALID", "FEATURE_RESTRICTED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ReadStorageHeartbeat:
    """vmpool extension: let `host` read the storage heartbeat of `peer`, and return its ID.

    The ID changes with every heartbeat, which hosts write every 2 s while high availability is
    active. It is empty if the heartbeat is missing or unreadable. FEATURE_RESTRICTED means that
    `host` has neither a shared directory nor a shared LUN for heartbeats.
    """

    host: HostRef
    peer: HostRef
