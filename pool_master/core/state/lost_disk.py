"""The record of a disk that a VM has lost (apply/lost_disks.py)."""

from msgspec import Struct

from shared.xenapi.refs import NULL_VBD, VbdRef


class LostDisk(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A disk of a VM that has vanished with its SR or its host.

    Attributes:
        image: the lineage of the disk's image, or else its location. It identifies the disk when
            it returns under a new VDI. It is empty for a VM that was restored without the disk.
        vbd: the disk's VBD, or null once the pool has forgotten the disk.
    """

    userdevice: str
    name: str
    image: str
    vbd: VbdRef = NULL_VBD
