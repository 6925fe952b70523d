"""Lets the owner of an image keep its access if libvirt returns the file to root."""

import errno
import os
import struct
from typing import Final

_ATTRIBUTE: Final = "system.posix_acl_access"
# The format of <linux/posix_acl_xattr.h>: a version, and entries of a tag, permissions and an ID.
_HEADER, _ENTRY = struct.pack("<I", 2), struct.Struct("<HHI")
_OWNER, _USER, _GROUP, _MASK, _OTHER = 0x01, 0x02, 0x04, 0x10, 0x20
_NO_ID, _READ_WRITE = 0xFFFF_FFFF, 6


def keep_owner_access(image: str, status: os.stat_result) -> None:
    """Name the file's owner in its ACL, which a change of owner leaves alone. Nobody else gains.

    Nothing is done on a file system without ACLs.

    Raises:
        OSError: The ACL cannot be changed.
    """
    mode = status.st_mode
    entries = {(_OWNER, _NO_ID): mode >> 6, (_GROUP, _NO_ID): mode >> 3, (_OTHER, _NO_ID): mode}
    try:
        stored = os.getxattr(image, _ATTRIBUTE)[len(_HEADER) :]
        entries = {(tag, number): bits for tag, bits, number in _ENTRY.iter_unpack(stored)}
    except OSError as error:
        if error.errno == errno.ENOTSUP:
            return
        if error.errno != errno.ENODATA:
            raise
    mask = entries.pop((_MASK, _NO_ID), 7)
    entries = {x: bits & (7 if x[0] in {_OWNER, _OTHER} else mask) for x, bits in entries.items()}
    entries |= {(_USER, status.st_uid): _READ_WRITE, (_MASK, _NO_ID): mode >> 3 & 7 | _READ_WRITE}
    packed = (_ENTRY.pack(tag, bits, number) for (tag, number), bits in sorted(entries.items()))
    os.setxattr(image, _ATTRIBUTE, _HEADER + b"".join(packed))
