"""Reads OVF files for a master or the command line, in a process of their own, which runs this module."""

from pool_master.shell.transfers.ovf import OvfError, OvfVm
from pool_master.shell.transfers.ovf_reader import read_ovf
from pool_master.shell.transfers.read_apart import answer_parent, read_apart, read_description
from shared.protocol.codec import decode, encode
from shared.xenapi.errors import ImportFailed


def vms_in(name: str, text: bytes) -> tuple[OvfVm, ...]:
    """Return what the OVF file `name` describes, as `read_ovf` does.

    Raises:
        ImportFailed: it describes no VM that could be here, or takes too long to read.
    """
    return decode(read_description(__name__, name, text), tuple[OvfVm, ...])


async def vms_described(name: str, text: bytes) -> tuple[OvfVm, ...]:
    """Return what `vms_in` does, while others are answered."""
    return decode(await read_apart(__name__, name, text), tuple[OvfVm, ...])


def _read_for_parent(text: bytes) -> bytes:
    try:
        return encode(read_ovf(text))
    except OvfError as error:
        raise ImportFailed(str(error)) from error


if __name__ == "__main__":
    answer_parent(_read_for_parent)
