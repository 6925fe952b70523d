"""Messages that read, write, copy and delete the state of VTPMs.

In each message, an SR's UUID names the SR on a shared LUN that holds the state. It is "" if the
state is in the hosts' VTPM directory.
"""

from typing import Final

from msgspec import Struct

from shared.protocol.action import Action

# The capability of hosts that support VTPMs and keep their state on storage that all hosts share.
VTPM: Final = "vtpm"
# The capability of hosts that support VTPMs but keep their state locally.
LOCAL_VTPM: Final = "local-vtpm"


class ReadVtpm(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the state of a VM's TPM."""

    vm_uuid: str
    sr_uuid: str = ""


class WriteVtpm(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Store the state with which a VM's TPM starts."""

    vm_uuid: str
    contents: bytes
    sr_uuid: str = ""


class VtpmResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The TPM's current state, which is empty if the VM has never run, or an error in `error`."""

    contents: bytes = b""
    error: str = ""


VtpmRequest = ReadVtpm | WriteVtpm


class CopyVtpm(Struct, frozen=True, kw_only=True):
    """Copy the TPM state of the VM `source` to the VM `target`; one is a snapshot of the other."""

    source: str
    target: str
    source_sr: str = ""
    target_sr: str = ""


class DiscardVtpm(Action, frozen=True, kw_only=True):
    """Delete the state of a VM's former VTPM."""

    sr_uuid: str = ""


# The incarnation in commands that remove a VTPM's state; no domain has it.
VTPM_STATE: Final = 0
