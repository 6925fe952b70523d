"""Messages about UEFI firmware. Import them from messages.py, whose conventions apply."""

from msgspec import Struct

from shared.protocol.storage import StorageConfig


class UefiConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A domain's UEFI configuration.

    `variables` has the format of VM.NVRAM. If it is empty, the firmware's defaults apply.
    With `updates_certificates`, a boot adds Microsoft's Secure Boot certificates of 2023.
    A copy in one of `copy_srs`, from `copy_incarnation` or later, replaces `variables`.
    """

    has_secure_boot: bool = False
    variables: str = ""
    updates_certificates: bool = False
    copy_srs: tuple[StorageConfig, ...] = ()
    copy_incarnation: int = 0


class EfiVariablesChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of a guest's current UEFI variables, in the format of VM.NVRAM."""

    vm_uuid: str
    incarnation: int
    variables: str
