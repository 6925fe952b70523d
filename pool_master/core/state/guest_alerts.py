"""The record of the alerts that a guest agent's data has caused, and the event that updates it."""

from datetime import datetime

from msgspec import Struct

from pool_master.core.schema.event import Event
from shared.protocol.codec import EPOCH
from shared.xenapi.refs import VmRef


class GuestAlerts(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A VM's active alerts about full file systems and duplicate addresses, and their rate limits.

    Attributes:
        full_filesystems: the mount points that were reported as full, and have not recovered.
        has_duplicate_address: a duplicate address was reported, and has not been resolved.
        filesystem_bucket_full_at: the state of the token bucket for file system alerts.
        address_bucket_full_at: the state of the token bucket for address alerts.
    """

    full_filesystems: tuple[str, ...] = ()
    has_duplicate_address: bool = False
    filesystem_bucket_full_at: datetime = EPOCH
    address_bucket_full_at: datetime = EPOCH


class VmGuestAlertsChanged(Event, frozen=True, kw_only=True):
    """An alert about a full file system or a duplicate address was raised, or has ended."""

    vm: VmRef
    alerts: GuestAlerts
