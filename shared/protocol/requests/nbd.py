"""Requests from a master to a host to export disks over NBD, and the responses."""

from typing import Final

from msgspec import Struct

from shared.limits.quotas import POOL
from shared.protocol.storage import ExportDisk

# How often a master renews the exports of active sessions, and how long a host retains an export
# without a renewal.
RENEWAL_INTERVAL_S: Final = 15.0
EXPORT_TTL_S: Final = 60.0


class ExportByNbd(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Export a disk that has no writer, for as long as the session is renewed.

    The export and its connections count against the quota of `owner`.
    """

    disk: ExportDisk
    session: str
    owner: str = POOL


class RenewNbd(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Renew the exports of these sessions, which are still active."""

    sessions: tuple[str, ...]


class NbdExported(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ExportByNbd, with the port and export name at which the disk can be read.

    Attributes:
        certificate: The NBD server's certificate.
        subject: The subject of that certificate.
        accepts_plain: The server also accepts connections without TLS, because its certificate is
            not signed by a CA that clients could check.
    """

    port: int
    name: str
    certificate: str = ""
    subject: str = ""
    accepts_plain: bool = False


class NbdRenewed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to RenewNbd."""


class NbdRefused(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response that the disk was not exported. `error_info` is the XenAPI error."""

    error_info: tuple[str, ...]


NbdRequest = ExportByNbd | RenewNbd
NbdResponse = NbdExported | NbdRenewed | NbdRefused
