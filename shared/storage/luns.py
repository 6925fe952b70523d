"""Shared LUNs: their addresses, the probes that find them, their paths, and their errors.

The keys of `device_config` and the numbered error codes are those of XenServer.
"""

import re
from enum import StrEnum
from typing import Final

from msgspec import Struct

from shared.limits.names import host_and_port, is_server
from shared.xenapi.errors import InvalidValue, ReportedError

# XenServer's keys for a shared LUN. An SR on an HBA's LUN has only the SCSI id.
TARGET, PORT, TARGET_IQN, SCSI_ID = "target", "port", "targetIQN", "SCSIid"
CHAP_USER, CHAP_PASSWORD, CHAP_SECRET = "chapuser", "chappassword", "chappassword_secret"
# The volume group on a shared LUN is named with this prefix and the SR's UUID.
SHARED_GROUP_PREFIX: Final = "vmpool-"
# With this key of `device_config`, a host that attaches an SR preempts the keys of another pool.
CLEAR_KEYS: Final = "clear_keys"
# The key of device_config that permits SR.create to erase a LUN. Its value is the LUN's SCSI id.
ERASE: Final = "erase"
# The key that restricts the logins to some of the portals that a target advertises.
PORTAL_LIST: Final = "multihomelist"
# The target name that selects all targets of the portals.
ALL_TARGETS: Final = "*"
ISCSI_PORT: Final = 3260
PORTALS_MAX: Final = 16
TARGETS_MAX: Final = 256
LUNS_MAX: Final = 256

_SCSI_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:+=@-]{0,119}")
_ISCSI_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,222}")
# open-iscsi reads credentials from lines of text, and removes the spaces around a value.
_CHAP_TEXT: Final = re.compile(r"[!-~]([ -~]{0,253}[!-~])?")


class LunFault(StrEnum):
    """XenServer's error codes for shared LUNs."""

    IN_USE = "SR_BACKEND_FAILURE_16"
    LOGIN = "SR_BACKEND_FAILURE_68"
    LOGOUT = "SR_BACKEND_FAILURE_69"
    INITIATOR = "SR_BACKEND_FAILURE_70"
    ISCSI_DAEMON = "SR_BACKEND_FAILURE_71"
    DISCOVERY = "SR_BACKEND_FAILURE_83"
    UNKNOWN_TARGET = "SR_BACKEND_FAILURE_84"
    NO_PORTAL = "SR_BACKEND_FAILURE_95"
    NO_TARGET_NAME = "SR_BACKEND_FAILURE_96"
    UNKNOWN_LUN = "SR_BACKEND_FAILURE_107"
    UNREACHABLE = "SR_BACKEND_FAILURE_141"
    MULTIPATH_DAEMON = "SR_BACKEND_FAILURE_430"
    MULTIPATH = "SR_BACKEND_FAILURE_431"


LUN_ERRORS: Final = tuple(fault.value for fault in LunFault)


class LunError(ReportedError):
    """SR_BACKEND_FAILURE_N ["", reason, ""]: a failure for which XenServer has a numbered code."""

    def __init__(self, fault: LunFault, reason: str) -> None:
        self.fault, self.reason = fault, reason
        super().__init__(fault.value, "", reason, "")


class LunAddress(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The validated settings with which a host finds a LUN. A probe may omit the later ones.

    Attributes:
        portals: The iSCSI portals for the discovery, as HOST:PORT. An HBA's LUN has none.
        login_portals: The only advertised portals to log in to, or () for all of them.
        targets: The names of the iSCSI targets, or ALL_TARGETS.
    """

    portals: tuple[str, ...] = ()
    login_portals: tuple[str, ...] = ()
    chap_user: str = ""
    targets: tuple[str, ...] = ()
    scsi_id: str = ""


class LunContent(StrEnum):
    """The kind of data on a LUN."""

    EMPTY = "empty"
    SR = "sr"
    XENSERVER_SR = "xenserver-sr"
    VMFS = "vmfs"
    OTHER = "other"
    UNREADABLE = "unreadable"


class Reservation(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The SCSI-3 persistent reservation of a LUN.

    Attributes:
        is_supported: The LUN supports reservations of type 7 that survive a power loss (APTPL).
        keys: The registered keys, in ascending order and without duplicates.
        is_held: A reservation of type 7 exists, so only hosts with a key can write.
        is_registering: A command of this host that registers a key had not ended before the reading.
    """

    is_supported: bool = True
    keys: tuple[int, ...] = ()
    is_held: bool = False
    is_registering: bool = False


class Lun(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A LUN as one host sees it.

    Attributes:
        size: The LUN's size in bytes.
        number: The logical unit number.
        description: The content in words, such as "a VMFS datastore".
        sr_uuid: The UUID of the SR, if the content is an SR of vmpool or XenServer.
        is_in_use: The host has mounted the LUN, or uses it in an active volume or array.
    """

    scsi_id: str
    size: int
    number: int = 0
    vendor: str = ""
    model: str = ""
    serial: str = ""
    path_count: int = 1
    content: LunContent = LunContent.EMPTY
    description: str = ""
    sr_uuid: str = ""
    is_in_use: bool = False
    reservation: Reservation = Reservation()


class IscsiTarget(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An iSCSI target at one of its portals, which is given as ADDRESS:PORT."""

    iqn: str
    portal: str


class LunPath(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One path from a host to a LUN. `name` is an iSCSI portal, or the path's SCSI address."""

    name: str
    is_up: bool


class ProbeLuns(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the targets and LUNs at an address. The host changes nothing on the LUNs.

    With portals but no targets, the host only lists the targets. Without portals, it lists the LUNs
    of its HBAs. With a SCSI id, it lists only that LUN. Masters must not store the request, because
    it contains the password.
    """

    address: LunAddress
    chap_password: str = ""


class LunsFound(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ProbeLuns. `error` is the XenAPI error code and its parameters, or ()."""

    targets: tuple[IscsiTarget, ...] = ()
    luns: tuple[Lun, ...] = ()
    error: tuple[str, ...] = ()


def lun_address(device_config: dict[str, str]) -> LunAddress:
    """Return the address in a device_config. Missing keys leave their fields empty.

    Raises:
        InvalidValue: A value is malformed. The error never contains the password.
    """
    port = device_config.get(PORT) or str(ISCSI_PORT)
    if not _is_port(port):
        raise InvalidValue(PORT, f"{port} is not a number from 1 to 65535")
    for key in (CHAP_USER, CHAP_PASSWORD):
        if device_config.get(key) and not _CHAP_TEXT.fullmatch(device_config[key]):
            raise InvalidValue(key, "must be 1 to 255 ASCII characters, without outer spaces")
    targets = _split(device_config, TARGET_IQN)
    for name in targets:
        if name != ALL_TARGETS and not is_iscsi_name(name):
            raise InvalidValue(TARGET_IQN, f"{name} is not an iSCSI name")
    if (scsi_id := device_config.get(SCSI_ID, "")) and not is_scsi_id(scsi_id):
        raise InvalidValue(SCSI_ID, f"{scsi_id} is not a SCSI id")
    return LunAddress(
        portals=_portals(device_config, TARGET, port),
        login_portals=_portals(device_config, PORTAL_LIST, port),
        chap_user=device_config.get(CHAP_USER, ""),
        targets=targets,
        scsi_id=scsi_id,
    )


def check_new_lun(lun: Lun, device_config: dict[str, str], own_keys: tuple[int, ...] = ()) -> None:
    """Check that a new SR may overwrite a LUN. `own_keys` are the keys of this SR's hosts.

    Raises:
        LunError: The LUN is in use, has keys of other hosts, or is unreadable. Or the LUN holds
            data, and `device_config` does not ask to erase it.
    """
    if lun.is_in_use:
        raise lun_in_use_error(lun.scsi_id, lun.description)
    content = f", and holds {lun.description}" if lun.description else ""
    if set(lun.reservation.keys) - set(own_keys):
        reason = f"is reserved by other hosts{content}; detach it from them first"
    elif lun.content is LunContent.UNREADABLE:
        reason = "cannot be read; check that no other host has locked it"
    elif lun.content is not LunContent.EMPTY and device_config.get(ERASE) != lun.scsi_id:
        reason = (
            f"holds {lun.description}; to destroy this data, set {ERASE}={lun.scsi_id} in "
            "device_config"
        )
    else:
        return
    raise LunError(LunFault.IN_USE, f"The LUN {lun.scsi_id} {reason}")


def lun_in_use_error(scsi_id: str, description: str, host: str = "the host") -> LunError:
    """Return the error for a LUN that `host` has open. `description` names its content, if known."""
    content = f", and holds {description}" if description else ""
    return LunError(
        LunFault.IN_USE,
        f"The LUN {scsi_id} is mounted or otherwise in use on {host}{content}. Choose another LUN, "
        "or unmount it and deactivate its volume group there (vgchange -an)",
    )


def is_scsi_id(text: str) -> bool:
    """Return whether `text` is a SCSI id that is safe in file names and configuration files."""
    return _SCSI_ID.fullmatch(text) is not None


def is_iscsi_name(text: str) -> bool:
    """Return whether `text` is an iSCSI name that is safe in file names and on command lines."""
    return _ISCSI_NAME.fullmatch(text) is not None


def portal_name(host: str, port: str) -> str:
    """Return a portal as HOST:PORT, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _portals(device_config: dict[str, str], key: str, default_port: str) -> tuple[str, ...]:
    portals = []
    for text in _split(device_config, key):
        host, port = host_and_port(text)
        if not is_server(text) or not _is_port(port or default_port):
            raise InvalidValue(key, f"{text} is not a host name or address with an optional port")
        portals.append(portal_name(host, str(int(port or default_port))))
    return tuple(dict.fromkeys(portals))


def _split(device_config: dict[str, str], key: str) -> tuple[str, ...]:
    values = tuple(filter(None, (part.strip() for part in device_config.get(key, "").split(","))))
    if len(values) > PORTALS_MAX:
        raise InvalidValue(key, f"has more than {PORTALS_MAX} entries")
    return values


def _is_port(text: str) -> bool:
    return re.fullmatch(r"[0-9]{1,5}", text) is not None and 0 < int(text) < 2**16
