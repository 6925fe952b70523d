"""Puts the host's network policy into force before a command gives a guest a NIC (I65)."""

from host_agent.shell.commands.generations import has_taken_effect
from host_agent.shell.commands.handlers import Host
from host_agent.shell.commands.pending_command import PendingCommand
from shared.protocol.messages import AttachNic
from shared.xenapi.errors import HostNotLive, TaskCancelled


async def fetch_policy(host: Host, pending: PendingCommand) -> None:
    """Return when the host enforces the policy, if the command needs that.

    A start that an earlier attempt has begun has had the policy, and only its handler can finish it.

    Raises:
        OperationNotAllowed: The policy cannot be fetched or enforced.
        TaskCancelled, HostNotLive: The command was cancelled, or the lease was lost meanwhile.
    """
    command = pending.command
    if not command.needs_policy or host.networks is None:
        return
    if not isinstance(command.action, AttachNic) and await has_taken_effect(host, pending):
        return
    await host.networks.refresh(command.term)
    if pending.must_stop:
        raise TaskCancelled(command.task)
    if command.action.needs_lease and host.has_lost_lease(pending):
        raise HostNotLive
