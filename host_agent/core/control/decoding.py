"""Decodes a batch of commands one by one, so that an unknown command does not fail the others.

A command that cannot be decoded, such as one from a newer version, is answered with a failure if
its IDs are readable, so that its operation finishes. Otherwise it is counted and dropped.
"""

from dataclasses import dataclass

from msgspec import Raw, Struct

from shared.protocol.codec import DecodeError, decode
from shared.protocol.fields import struct_from
from shared.protocol.log_mark import LogMark
from shared.protocol.messages import CommandFailed, HostCommand
from shared.xenapi.errors import NotImplementedInPool


class Envelope(Struct, frozen=True, kw_only=True):
    """The identifying fields that the commands of all versions have."""

    command_id: str
    task: str
    vm_uuid: str
    incarnation: int


class _Batch(Struct):
    """A CommandBatch whose commands have not been decoded yet."""

    commands: list[Raw] = []


class _MarkedBatch(Struct):
    """A CommandBatch without its commands."""

    log_mark: LogMark | None = None


@dataclass(frozen=True, slots=True)
class UndecodableCommand:
    """A command that this version cannot decode.

    `reason` is the decoder's error. `answer` is the failure to report, or None if the command's IDs
    are unreadable too.
    """

    reason: str
    answer: CommandFailed | None = None


def read_commands(data: bytes) -> list[HostCommand | UndecodableCommand]:
    """Decode a CommandBatch into its commands, in order.

    Each command that cannot be decoded becomes an UndecodableCommand. A malformed batch yields a
    single UndecodableCommand.
    """
    try:
        batch = decode(data, _Batch)
    except DecodeError as error:
        return [UndecodableCommand(str(error))]
    return [_decode_command(item) for item in batch.commands]


def read_log_mark(data: bytes) -> LogMark | None:
    """Return the mark of a CommandBatch, or None if it has none or is malformed."""
    try:
        return decode(data, _MarkedBatch).log_mark
    except DecodeError:
        return None


def _decode_command(item: Raw) -> HostCommand | UndecodableCommand:
    try:
        return decode(item, HostCommand)
    except DecodeError as error:
        return UndecodableCommand(str(error), _not_implemented_report(item))


def _not_implemented_report(item: Raw) -> CommandFailed | None:
    """Return the failure report for an undecodable command, or None if its IDs are unreadable.

    The report has the error NotImplementedInPool, and states that the command has not begun.
    """
    try:
        envelope = decode(item, Envelope)
    except DecodeError:
        return None
    error = NotImplementedInPool("this host's agent does not support the command")
    return struct_from(
        CommandFailed,
        envelope,
        code=error.wire_code,
        parameters=error.parameters,
        was_started=False,
    )
