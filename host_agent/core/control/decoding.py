"""Decodes a batch of commands one by one, so that one of a newer version does not fail the others.

Rule: a command that cannot be decoded is answered with a failure if its ids can be read, so that its
operation ends; otherwise it is counted and dropped.
"""

from dataclasses import dataclass

from msgspec import Raw, Struct

from shared.protocol.codec import DecodeError, decode
from shared.protocol.fields import made_of
from shared.protocol.messages import CommandFailed, HostCommand
from shared.xenapi.errors import NotImplementedInPool


class Envelope(Struct, frozen=True, kw_only=True):
    """The fields that commands of all versions have."""

    command_id: str
    task: str
    vm_uuid: str
    incarnation: int


class _Batch(Struct):
    """A CommandBatch, its commands not read yet."""

    commands: list[Raw] = []


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A command that this version cannot decode, and the failure to report, if its ids could be read."""

    why: str
    answer: CommandFailed | None = None


def read_commands(data: bytes) -> list[HostCommand | Unreadable]:
    """Return the commands of an encoded CommandBatch, in order."""
    try:
        batch = decode(data, _Batch)
    except DecodeError as error:
        return [Unreadable(str(error))]
    return [_read(item) for item in batch.commands]


def _read(item: Raw) -> HostCommand | Unreadable:
    try:
        return decode(item, HostCommand)
    except DecodeError as error:
        return Unreadable(str(error), _answer(item))


def _answer(item: Raw) -> CommandFailed | None:
    try:
        envelope = decode(item, Envelope)
    except DecodeError:
        return None
    error = NotImplementedInPool("this host's agent does not know the command")
    return made_of(
        CommandFailed, envelope, code=error.wire_code, parameters=error.parameters, was_begun=False
    )
