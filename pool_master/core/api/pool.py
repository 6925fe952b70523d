"""API methods of the class `pool` that concern the masters.

The shell answers them, because leadership is not recorded in the event log. Masters are processes
that can run on any machine. XenAPI identifies a master by the host on the same machine.
"""

from dataclasses import dataclass

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import (
    BOOL,
    STRING,
    Audit,
    map_of,
    ref_to,
    set_of,
    shell_call,
)
from shared.xenapi.enums import Role
from shared.xenapi.refs import HostRef


@call(
    shell_call,
    name="designate_new_master",
    audit=Audit.ACTION,
    role=Role.POOL_OPERATOR,
    errors=("HA_IS_ENABLED", "HA_ABORT_NEW_MASTER", "HANDLE_INVALID"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class DesignateNewMaster:
    """Transfer the leadership in an orderly way to the master on the given host's machine.

    The call returns when that master is the leader. It fails with HA_IS_ENABLED while high
    availability is enabled, and with HA_ABORT_NEW_MASTER if no master there can take over.
    """

    host: HostRef


@call(
    shell_call,
    name="step_down_master",
    audit=Audit.ACTION,
    role=Role.POOL_OPERATOR,
    errors=("HA_ABORT_NEW_MASTER",),
    has_async=False,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class StepDownMaster:
    """vmpool extension: transfer the leadership to the named master, or to any other if "".

    Returns once the new master leads. The call waits up to 4 minutes for imports and exports that
    pass through the leader, and then fails. With `interrupt_transfers`, they are aborted instead.
    """

    master: str = ""
    interrupt_transfers: bool = False


@call(
    shell_call,
    name="get_masters",
    returns=map_of(STRING, map_of(STRING, STRING)),
    role=Role.READ_ONLY,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetMasters:
    """vmpool extension: return the status of the pool's masters, by name.

    The keys are address, state, version, system, log_format, log_store_state, extra_s, error and
    transfers. `state` is leader, standby or unreachable. `system` is the package platform, such as
    debian12_amd64. `log_store_state` shows whether the master's nats-server has the whole event
    log: complete, behind, none (no copy is expected) or unknown. `extra_s`, which only the leader
    has, is the grace period in seconds for which a host keeps its guests after its lease has
    expired. It covers the HA timeout and planned restarts of the pool's services. `error` describes
    a fault, if there is one. `transfers` lists the imports and exports that pass through the
    leader, for which a leadership transfer waits.
    """


@call(
    shell_call,
    name="create_join_token",
    audit=Audit.SECRET,
    returns=STRING,
    role=Role.POOL_ADMIN,
    has_async=False,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class CreateJoinToken:
    """vmpool extension: return a token with which `vmpool pool join` adds one machine.

    The token can be used once, within one hour. It is revoked when the pool revokes the sessions of
    the user who created it.
    """


@call(shell_call, name="is_join_token_revoked", returns=BOOL, role=Role.POOL_ADMIN)
@dataclass(frozen=True, slots=True, kw_only=True)
class IsJoinTokenRevoked:
    """vmpool extension: return whether the creator of a join token has lost access.

    vmpool-machine calls this method. `creator` is the description that it received with the request
    for the token.
    """

    creator: str


@call(
    shell_call,
    name="emergency_transition_to_master",
    role=Role.POOL_OPERATOR,
    errors=("HA_IS_ENABLED", "HOST_IS_SLAVE"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class EmergencyTransitionToMaster:
    """Instruct a standby master to become the leader.

    This has no effect in vmpool, where only an election chooses the leader.
    """


@call(shell_call, name="recover_slaves", returns=set_of(ref_to("host")), role=Role.POOL_OPERATOR)
@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverSlaves:
    """Recover the members of this pool.

    This is never needed in vmpool, where hosts and standby masters find the leader automatically.
    """
