"""Requests of a master to a host about disks that it exports by NBD, and the answers."""

from typing import Final

from msgspec import Struct

from shared.protocol.quotas import POOL
from shared.protocol.storage import ExportDisk

# How often a master renews the exports of sessions that last, and how long a host keeps one that is not renewed.
RENEWED_S: Final = 15.0
LASTS_S: Final = 60.0


class ExportByNbd(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Export a disk that has no writer, for as long as the session is renewed.

    The export and its connections count against the quota of `owner`.
    """

    disk: ExportDisk
    session: str
    owner: str = POOL


class RenewNbd(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """These sessions last."""

    sessions: tuple[str, ...]


class NbdExported(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Where the disk can be read; `certificate` is the server's, with this `subject`.

    `accepts_plain`: also without TLS, as nobody who could be asked has signed the certificate.
    """

    port: int
    name: str
    certificate: str = ""
    subject: str = ""
    accepts_plain: bool = False


class NbdRenewed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The exports of these sessions last longer."""


class NbdRefused(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The disk is not exported, for this XenAPI error."""

    error_info: tuple[str, ...]


NbdRequest = ExportByNbd | RenewNbd
NbdAnswer = NbdExported | NbdRenewed | NbdRefused
