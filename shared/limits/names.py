"""Validation of untrusted names that end up in a path, a command line or a configuration file.

Users, other machines and imported files supply such names, which must not allow injection (I29).
Each kind of name has its own type, and only the functions here produce it. Code that builds a path
or a command requires that type, so mypy finds any unvalidated string.

A name is validated where it enters the pool, and again on the host, which does not rely on the
leader's checks.
"""

import re
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final, NewType, TypeGuard

from shared.xenapi.errors import InvalidValue

InterfaceName = NewType("InterfaceName", str)
# A USB port, which is also a directory name in sysfs.
UsbPort = NewType("UsbPort", str)
# The address of a PCI function, which is also a directory name in sysfs.
PciAddress = NewType("PciAddress", str)
Uuid = NewType("Uuid", str)
# The file or volume of a disk in its SR.
ImageName = NewType("ImageName", str)
# The name of a file in an ISO library.
IsoName = NewType("IsoName", str)
# An image format that is allowed for a pool's disks.
ImageFormat = NewType("ImageFormat", str)
# The absolute path of a directory.
DirectoryPath = NewType("DirectoryPath", str)
# An NFS share, as SERVER:/PATH.
Share = NewType("Share", str)
# A host name or IP address, optionally with a port.
Server = NewType("Server", str)
# An IP address at which a host may probe a guest.
GuestAddress = NewType("GuestAddress", str)
# The name of an LVM volume group, a Ceph pool or a Ceph user.
StoreName = NewType("StoreName", str)
# The path of a block device.
Device = NewType("Device", str)
# An OS release and architecture for which packages exist, such as debian13_amd64.
SystemName = NewType("SystemName", str)
MailAddress = NewType("MailAddress", str)
Url = NewType("Url", str)

# Linux's limit for names of interfaces.
INTERFACE_CHARACTERS_MAX: Final = 15
_UUID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_HOST: Final = r"([A-Za-z0-9_.][A-Za-z0-9_.-]*|\[[0-9A-Fa-f:.]+\])"
# Names that Linux accepts, and that have no special meaning to a shell, ifupdown, systemd-networkd
# or NetworkManager.
_INTERFACE_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")
_USB_PORT: Final = re.compile(r"\d{1,3}-\d{1,3}(\.\d{1,3}){0,6}", re.ASCII)
_PCI_ADDRESS: Final = re.compile(r"[0-9a-f]{4}:[0-9a-f]{2}:[01][0-9a-f]\.[0-7]")
_IS_UUID: Final = re.compile(_UUID)
_IMAGE_NAME: Final = re.compile(rf"{_UUID}\.(qcow2|raw)")
_ISO_NAME: Final = re.compile(r"[^/]+\.iso", re.IGNORECASE)
# Linux's limit for names of files.
_FILE_NAME_BYTES_MAX: Final = 255
_SERVER: Final = re.compile(rf"{_HOST}(:[0-9]{{1,5}})?|[0-9A-Fa-f:.]+")
_DNS_NAME: Final = re.compile(r"(?=.{1,253}$)([a-z0-9_-]+\.)*[a-z][a-z0-9_-]*")
_SHARE: Final = re.compile(rf"{_HOST}:(?P<path>/.*)")
_STORE_NAME: Final = re.compile(r"[A-Za-z0-9_+][A-Za-z0-9_+.-]*")
_DEVICE: Final = re.compile(r"/dev/[A-Za-z0-9_+./:-]+")
_SYSTEM_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]*_[a-z0-9]+")
_URL: Final = re.compile(r"https?://[!-~]+", re.IGNORECASE)
# Quotes and comments are excluded, because mail programs interpret them differently.
_MAILBOX: Final = r"\w[\w.!#$%&'*+/=?^`{|}~-]*(@[\w.-]+)?"
_MAIL_ADDRESS: Final = re.compile(rf"{_MAILBOX}|[\w .'-]+ <{_MAILBOX}>")


def validate[N](text: str, is_valid: Callable[[str], TypeGuard[N]], field: str) -> N:
    """Return `text` as the type that `is_valid` checks for.

    Raises:
        InvalidValue: The check fails. The error names `field`.
    """
    if not is_valid(text):
        raise InvalidValue(field, text)
    return text


def is_interface_name(text: str) -> TypeGuard[InterfaceName]:
    """Return whether `text` is a safe name for a host's interface or bridge.

    It has 1 to 15 ASCII letters, digits, underscores, dots and hyphens, and does not start with a
    dot or a hyphen.
    """
    return len(text) <= INTERFACE_CHARACTERS_MAX and _INTERFACE_NAME.fullmatch(text) is not None


def is_usb_port(text: str) -> TypeGuard[UsbPort]:
    """Return whether `text` is a USB port, such as 1-2.3."""
    return _USB_PORT.fullmatch(text) is not None


def is_pci_address(text: str) -> TypeGuard[PciAddress]:
    """Return whether `text` is the full, lower-case address of a PCI function: 0000:03:00.1."""
    return _PCI_ADDRESS.fullmatch(text) is not None


def is_uuid(text: str) -> TypeGuard[Uuid]:
    """Return whether `text` is a UUID in XenAPI's lower-case form."""
    return _IS_UUID.fullmatch(text) is not None


def is_image_name(text: str) -> TypeGuard[ImageName]:
    """Return whether `text` is the name of a disk in an SR: UUID.qcow2 or UUID.raw."""
    return _IMAGE_NAME.fullmatch(text) is not None


def is_iso_name(text: str) -> TypeGuard[IsoName]:
    """Return whether `text` is a valid file name of the form NAME.iso, without a directory.

    The name must be printable and have at most 255 bytes. The suffix may be in any case.
    """
    # Check this first, because unprintable text may not be encodable.
    is_name = text.isprintable() and _ISO_NAME.fullmatch(text) is not None
    return is_name and len(text.encode()) <= _FILE_NAME_BYTES_MAX


def is_image_format(text: str) -> TypeGuard[ImageFormat]:
    """Return whether `text` is a format that a pool's disks can have: qcow2 or raw."""
    return text in {"qcow2", "raw"}


def is_directory_path(text: str) -> TypeGuard[DirectoryPath]:
    """Return whether `text` is a printable absolute path without ".." components."""
    return text.startswith("/") and text.isprintable() and ".." not in text.split("/")


def is_share(text: str) -> TypeGuard[Share]:
    """Return whether `text` is an NFS share of the form SERVER:/PATH."""
    found = _SHARE.fullmatch(text)
    return found is not None and is_directory_path(found["path"])


def is_server(text: str) -> TypeGuard[Server]:
    """Return whether `text` is a host name or IP address, optionally with a port.

    An IPv6 address with a port must be in brackets.
    """
    return _SERVER.fullmatch(text) is not None


def is_dns_name(text: str) -> bool:
    """Return whether `text` is a lowercase host name that no program can read as an IP address."""
    return _DNS_NAME.fullmatch(text) is not None


def host_and_port(host: str) -> tuple[str, str]:
    """Split a server's address into host and port, which is "" if absent.

    An IPv6 address with a port must be in brackets.
    """
    if host.startswith("["):
        name, _, port = host[1:].partition("]")
        return name, port.removeprefix(":")
    name, _, port = host.partition(":") if host.count(":") == 1 else (host, "", "")
    return name, port


def is_guest_address(text: str) -> TypeGuard[GuestAddress]:
    """Return whether `text` is a unicast IP address that means the same on every host.

    Loopback, link-local and other special-purpose addresses are excluded.
    """
    try:
        address = ip_address(text)
    except ValueError:
        return False
    is_local = address.is_loopback or address.is_link_local or address.is_unspecified
    is_mapped = getattr(address, "ipv4_mapped", None) is not None
    return not (is_local or is_mapped or address.is_multicast or address.is_reserved or "%" in text)


def is_store_name(text: str) -> TypeGuard[StoreName]:
    """Return whether `text` is a safe name for an LVM volume group, a Ceph pool or a Ceph user.

    It consists of ASCII letters, digits and the characters `_+.-`, and does not start with a dot or
    a hyphen.
    """
    return _STORE_NAME.fullmatch(text) is not None


def is_device(text: str) -> TypeGuard[Device]:
    """Return whether `text` is a safe path below /dev.

    It consists of ASCII letters, digits and the characters `_+./:-`, and has no ".." component. The
    device need not exist.
    """
    return _DEVICE.fullmatch(text) is not None and is_directory_path(text)


def is_system_name(text: str) -> TypeGuard[SystemName]:
    """Return whether `text` is an OS release and architecture, such as debian13_amd64."""
    return _SYSTEM_NAME.fullmatch(text) is not None


def is_mail_address(text: str) -> TypeGuard[MailAddress]:
    """Return whether `text` is a mail address, such as a@example.org or A <a@example.org>.

    A local name without a domain, such as root, is also valid. Double-quoted names and comments are
    not.
    """
    return text.isprintable() and _MAIL_ADDRESS.fullmatch(text) is not None


def is_url(text: str) -> TypeGuard[Url]:
    """Return whether `text` is an HTTP or HTTPS URL of printable ASCII characters without spaces."""
    return _URL.fullmatch(text) is not None
