"""The record of a protected VM that is down."""

from datetime import datetime

from msgspec import Struct

from shared.protocol.codec import EPOCH


class Downtime(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The time since which a protected VM has been down, and the alerts raised about it.

    `alerts` is the number of alerts. `alerted_at` and `cause` describe the last one. `awaits_return`
    means that the pool stopped the VM for host maintenance, and has reported no other cause since.
    """

    since: datetime
    alerts: int = 0
    alerted_at: datetime = EPOCH
    cause: str = ""
    awaits_return: bool = False
