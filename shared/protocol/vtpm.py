"""Messages that read, write and delete the state of VTPMs.

In each message, `storage` is the shared SR that holds the state. It is None if the state is in the
hosts' VTPM directory. An SR that the host has not plugged has only its UUID, and no type.
"""

from typing import ClassVar, Final

from msgspec import Struct

from shared.protocol.action import Action
from shared.protocol.storage import StorageConfig

# The capability of hosts that support VTPMs, and whose VTPM directory all hosts share.
VTPM: Final = "vtpm"
# The capability of hosts that support VTPMs, and whose VTPM directory is local.
LOCAL_VTPM: Final = "local-vtpm"
# The capability of hosts that execute `StoreIncomingVtpm`.
INCOMING_VTPM: Final = "incoming-vtpm"
# The capability of hosts that copy the `vtpm` of a `CreateDisks` without disks.
DISKLESS_VTPM_COPY: Final = "diskless-vtpm-copy"


class ReadVtpm(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the state of a VM's TPM. With `has_state`, a missing copy is an error.

    A copy from before `incarnation_min` counts as missing.
    """

    vm_uuid: str
    storage: StorageConfig | None = None
    has_state: bool = False
    incarnation_min: int = 0


class WriteVtpm(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Store the state with which a VM's TPM starts. `incarnation` is the VM's last one."""

    vm_uuid: str
    contents: bytes
    storage: StorageConfig | None = None
    incarnation: int = 0


class VtpmResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The TPM's current state, which is empty if the VM has never run, or an error in `error`."""

    contents: bytes = b""
    error: str = ""


VtpmRequest = ReadVtpm | WriteVtpm


class DiscardVtpm(Action, frozen=True, kw_only=True):
    """Delete the state of a VM's former VTPM.

    With `is_copy`, the VTPM still exists elsewhere, and only the copy in `storage` is deleted.
    """

    storage: StorageConfig | None = None
    is_copy: bool = False


class StoreIncomingVtpm(Action, frozen=True, kw_only=True):
    """Store the TPM state of a migrated guest, which waits paused for CommitMigration.

    The command succeeds without an observation if the guest has not arrived.
    """

    needs_lease: ClassVar[bool] = True

    storage: StorageConfig | None = None


# The incarnation in commands that remove a VTPM's state; no domain has it.
VTPM_STATE: Final = 0
