"""Parses OVF files in a sandboxed process, for a master or the CLI.

The sandboxed process runs this module.
"""

from pool_master.shell.transfers.ovf import OvfError, OvfVm
from pool_master.shell.transfers.ovf_reader import read_ovf
from pool_master.shell.transfers.sandbox import (
    parse_description,
    parse_description_async,
    serve_parser,
)
from shared.protocol.codec import decode, encode
from shared.xenapi.errors import ImportFailed


def parse_ovf(name: str, text: bytes) -> tuple[OvfVm, ...]:
    """Parse the OVF document `text` in the sandbox, and return its VMs.

    Args:
        name: the file name, for error messages.

    Raises:
        ImportFailed: the document is invalid or unsupported, or parsing exceeded a limit.
    """
    return decode(parse_description(__name__, name, text), tuple[OvfVm, ...])


async def parse_ovf_async(name: str, text: bytes) -> tuple[OvfVm, ...]:
    """Parse the OVF document `text` in the sandbox, and return its VMs, without blocking.

    `name` is the file name, for error messages.

    Raises:
        ImportFailed: the document is invalid or unsupported, or parsing exceeded a limit.
    """
    return decode(await parse_description_async(__name__, name, text), tuple[OvfVm, ...])


def _parse_and_encode(text: bytes) -> bytes:
    """Return the encoded VMs of an OVF document. This runs in the sandboxed process."""
    try:
        return encode(read_ovf(text))
    except OvfError as error:
        raise ImportFailed(str(error)) from error


if __name__ == "__main__":
    serve_parser(_parse_and_encode)
