"""The values of the key `use` in the `extra_info` that SR.probe_ext returns for a LUN."""

from enum import StrEnum


class LunUse(StrEnum):
    """The permitted use of a LUN.

    A pool can create an SR on an empty LUN, attach the SR that is on the LUN, or create an SR after
    erasing other data. It can do nothing with a LUN that is in use, reserved or unreadable.
    """

    CREATE = "create"
    ATTACH = "attach"
    ERASE = "erase"
    NONE = "none"
