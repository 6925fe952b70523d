"""Builds the outcome of a command from the command itself."""

from shared.protocol.fields import made_of
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainObservation,
    HostCommand,
)
from shared.protocol.storage import StorageObservation
from shared.xenapi.errors import InternalError, XenApiError


def failed(
    command: HostCommand, error: XenApiError, observation: DomainObservation | None = None
) -> CommandFailed:
    """Return the report of a command that failed."""
    return made_of(
        CommandFailed,
        command,
        code=error.wire_code,
        parameters=error.parameters,
        observation=observation,
    )


def failed_by_itself(what: str, text: str) -> CommandFailed:
    """Return the report of an error of the agent's own, by which the pool tells people.

    It is the failure of a command that nobody has sent: leaders of every version can read that.
    """
    return CommandFailed(
        command_id="",
        task="",
        vm_uuid="",
        incarnation=0,
        code=InternalError.code,
        parameters=(what, text),
        was_begun=False,
    )


def succeeded(
    command: HostCommand,
    observation: DomainObservation | None = None,
    storage: StorageObservation | None = None,
) -> CommandSucceeded:
    """Return the report of a command that succeeded."""
    return made_of(CommandSucceeded, command, observation=observation, storage=storage)
