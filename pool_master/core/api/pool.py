"""Messages of the pool class about its masters. The shell answers them, because leadership is not in the log.

Masters are processes that can run on any machine. XenAPI identifies a master by a host: the one on whose machine it runs
(XenAPI reference 6.5).
"""

from dataclasses import dataclass

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import BOOL, STRING, map_of, ref_to, set_of, shell_call
from shared.xenapi.enums import Role
from shared.xenapi.refs import HostRef


@call(
    shell_call,
    name="designate_new_master",
    role=Role.POOL_OPERATOR,
    errors=("HA_IS_ENABLED", "HA_ABORT_NEW_MASTER", "HANDLE_INVALID"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class DesignateNewMaster:
    """Perform an orderly handover of the role of master to the master process on the referenced host's machine."""

    host: HostRef


@call(
    shell_call,
    name="step_down_master",
    role=Role.POOL_OPERATOR,
    errors=("HA_ABORT_NEW_MASTER",),
    has_async=False,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class StepDownMaster:
    """vmpool's own: transfer leadership to the named master, or to any other if "". Returns once the new master leads.

    What passes through the leader is waited for, 4 minutes at most; then the call fails. With cuts_transfers, it is cut.
    """

    master: str = ""
    cuts_transfers: bool = False


@call(
    shell_call,
    name="get_masters",
    returns=map_of(STRING, map_of(STRING, STRING)),
    role=Role.READ_ONLY,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetMasters:
    """vmpool's own: the pool's masters by name, each with address, state, version, system, log_format, log_copy, extra_s,
    trouble, transfers.

    state is leads, follows or unreachable; system is for which packages it is, as debian12_amd64; log_copy is whether its
    nats-server has all of the log: complete, behind, none (it should have no copy) or unknown. The leader has extra_s:
    the grace period in seconds for which a host keeps its guests after its lease. It covers the HA timeout, and
    planned restarts of the pool's services. trouble says what is wrong, if something is.
    transfers says which imports and exports pass through
    the leader, which a planned change of it waits for.
    """


@call(shell_call, name="create_join_token", returns=STRING, role=Role.POOL_ADMIN, has_async=False)
@dataclass(frozen=True, slots=True, kw_only=True)
class CreateJoinToken:
    """vmpool's own: return a token with which `vmpool pool join` adds one more machine, once and within the hour.

    The token is revoked when the pool revokes the sessions of the user who created it.
    """


@call(shell_call, name="is_join_token_revoked", returns=BOOL, role=Role.POOL_ADMIN)
@dataclass(frozen=True, slots=True, kw_only=True)
class IsJoinTokenRevoked:
    """vmpool's own, for vmpool-machine: return whether the creator of a join token has lost access.

    `creator` is the description that vmpool-machine received with the request for the token.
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
    """Instruct a standby to become master. Has no effect here: only an election makes a standby the master."""


@call(shell_call, name="recover_slaves", returns=set_of(ref_to("host")), role=Role.POOL_OPERATOR)
@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverSlaves:
    """Recover members of this pool. Never needed here: hosts and standbys find the leader by themselves."""
