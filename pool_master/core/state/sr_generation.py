"""The generation of an SR, by which the pool recognizes an older copy of it (I62)."""

from datetime import datetime

from msgspec import Struct

from shared.protocol.codec import EPOCH
from shared.xenapi.refs import HostRef


class SrGeneration(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The latest generation that a host has seen in an SR; `number` is 0 if there is none.

    Attributes:
        abandoned: the highest possible number of the storage that an accepted copy has replaced.
        revision: counts the SR's rollbacks and their ends.
    """

    number: int = 0
    issued_at: datetime = EPOCH
    abandoned: int = 0
    revision: int = 0

    @property
    def next_number(self) -> int:
        """The highest number that the pool may have issued."""
        return max(self.number, self.abandoned) + 1


class SrRollback(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The older generation that `host` has found in an SR."""

    host: HostRef
    number: int = 0
    issued_at: datetime = EPOCH
