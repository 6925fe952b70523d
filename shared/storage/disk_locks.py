"""Recognises the errors with which QEMU and libvirt refuse a disk that is locked.

Neither has an error code for this case, only a message. The agent uses this module to classify
errors.
"""

import re
from typing import Final

from shared.xenapi.errors import DiskLocked

# QEMU's image locks. "No locks available" (ENOLCK) means that the file system does not support
# locks; waiting does not help.
_QEMU_LOCK: Final = re.compile(
    r'Failed to (?:get (?:shared )?"[a-z ]+" lock|lock byte \d+\b)(?!: No locks available)'
)
_QEMU_IMAGE: Final = re.compile(r"Is another process using the image \[(.+)\]\?")
# libvirt's lock manager (virtlockd). The resource is the image's path, or a hash of that path.
_LIBVIRT_LOCK: Final = re.compile(r"Lockspace resource '(.+)' is locked")


def lock_error(text: str) -> DiskLocked | None:
    """Return DiskLocked if a QEMU, qemu-img or libvirt message reports a locked disk, else None.

    The error has the message, and the image or lock resource that it names ("" if it names none). A
    file system without lock support does not count as a locked disk.
    """
    if resource := _LIBVIRT_LOCK.search(text):
        return DiskLocked(resource[1], text)
    if _QEMU_LOCK.search(text):
        image = _QEMU_IMAGE.search(text)
        return DiskLocked(image[1] if image else "", text)
    return None
