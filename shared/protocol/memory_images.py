"""Messages about guests' memory images. Import them from messages.py, whose conventions apply."""

from typing import ClassVar

from msgspec import field

from shared.protocol.action import Action
from shared.protocol.devices import DeviceLimits
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.storage import DiskConfig, StorageConfig


class SuspendDomain(Action, frozen=True, kw_only=True):
    """Save the running domain's memory as `image`, and stop the domain.

    The image is complete once the domain is gone. It is written to the SR `storage`, which must
    have `required_bytes` bytes free, or without `storage` to the host's image directory.
    """

    image: str
    storage: StorageConfig | None = None
    required_bytes: int = 0


class ResumeDomain(Action, frozen=True, kw_only=True):
    """Create the command's incarnation, paused, from a memory image. The image is not deleted.

    Attributes:
        disks: Replacements for the disks in the saved definition, matched by device name.
        own: The only host resources that the guest may use, because the image may have been
            tampered with.
        vtpm_storage: The SR that holds the TPM state, if any (vtpm.py).

    `limits` replaces all rate limits with which the domain was saved.
    """

    starts_guest: ClassVar[bool] = True
    needs_lease: ClassVar[bool] = True

    image: str
    storage: StorageConfig | None = None
    disks: tuple[DiskConfig, ...] = ()
    limits: DeviceLimits = field(default_factory=dict)
    own: IncomingVmPermit | None = None
    vtpm_storage: StorageConfig | None = None


class CommitResume(Action, frozen=True, kw_only=True):
    """Delete the memory image, unless it is in an SR, and unpause the guest unless `start_paused`.

    This is sent once the resumed domain is recorded in the event log.
    """

    needs_lease: ClassVar[bool] = True

    image: str
    start_paused: bool


class DumpDomain(Action, frozen=True, kw_only=True):
    """Write the memory of a crashed, paused domain to an SR as an ELF core file.

    The SR must have `required_bytes` bytes free. The domain is not destroyed.
    """

    image: str
    storage: StorageConfig
    required_bytes: int


class DiscardImage(Action, frozen=True, kw_only=True):
    """Remove a saved image; succeeds if it does not exist."""

    image: str


def image_name(vm_uuid: str, incarnation: int) -> str:
    """Return a memory image's name in the host's image directory: VM_UUID.INCARNATION."""
    return f"{vm_uuid}.{incarnation}"
