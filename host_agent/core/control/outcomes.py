"""Builds the success and failure reports of commands."""

from shared.protocol.fields import struct_from
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainObservation,
    HostCommand,
)
from shared.protocol.storage import StorageObservation
from shared.xenapi.errors import InternalError, XenApiError


def failure_report(
    command: HostCommand, error: XenApiError, observation: DomainObservation | None = None
) -> CommandFailed:
    """Return the report that `command` failed with `error`.

    `observation` is the state of the VM's domain after the failure, or None to report no state.
    """
    return struct_from(
        CommandFailed,
        command,
        code=error.wire_code,
        parameters=error.parameters,
        observation=observation,
    )


def internal_error_report(activity: str, text: str) -> CommandFailed:
    """Return a report of an internal error in the agent, for which the pool raises an alert.

    The report has the form of a failed command with an empty ID, which leaders of every version can
    decode. `activity` names what failed, and `text` is the error message.
    """
    return CommandFailed(
        command_id="",
        task="",
        vm_uuid="",
        incarnation=0,
        code=InternalError.code,
        parameters=(activity, text),
        was_started=False,
    )


def success_report(
    command: HostCommand,
    observation: DomainObservation | None = None,
    storage: StorageObservation | None = None,
) -> CommandSucceeded:
    """Return the report of a command that succeeded.

    `observation` and `storage` are the resulting states of the domain and of the storage, if any.
    """
    return struct_from(CommandSucceeded, command, observation=observation, storage=storage)
