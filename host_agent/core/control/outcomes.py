"""Builds the success and failure reports of commands."""

from msgspec.structs import replace

from shared.protocol.fields import struct_from
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainObservation,
    HostCommand,
)
from shared.protocol.storage import StorageAction, StorageObservation
from shared.xenapi.errors import InternalError, OperationNotAllowed, XenApiError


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


def discard_report(command: HostCommand, reason: str, *, has_begun: bool) -> CommandFailed:
    """Return the report that the host has discarded `command`, because its `reason` is outdated.

    The state of a domain is not read. The next inventory reports it.
    """
    error = OperationNotAllowed(
        f"the host has discarded the command, because it has seen a later {reason} than the pool's "
        "event log has. If a master was started from an older image, follow "
        "docs/how-to/runbook/older-image.md#if-the-pool-has-not-noticed"
    )
    return replace(
        failure_report(command, error),
        was_started=has_begun and isinstance(command.action, StorageAction),
        discarded=(command.term, command.host_epoch),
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
