"""The record of a machine's packages."""

from datetime import datetime

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES
from shared.protocol.codec import EPOCH
from shared.xenapi.patching import PackageReport
from shared.xenapi.refs import VmRef


class MachinePackages(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A machine's last report, and what the pool has concluded from the earlier ones.

    Attributes:
        security_since: since when security updates have been pending, or EPOCH if none is.
        unchecked_since: since when each check for updates has failed, or EPOCH.
        outdated_guests: the incarnation of each guest that ran an old QEMU at the time of the report.
    """

    report: PackageReport
    reported_at: datetime
    security_since: datetime = EPOCH
    unchecked_since: datetime = EPOCH
    outdated_guests: dict[VmRef, int] = NO_ENTRIES
