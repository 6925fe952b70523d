"""Names from users, other machines and imported files that end in a path, a command, or a file that a program reads (I29).

Rules: each kind has a type, which only the functions here make. Whoever writes such a place takes that type, so that mypy
finds a text at which nobody has looked. A name is checked where it enters the pool, and again on the host: what an old log
holds may be older than the check.
"""

import re
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final, NewType, TypeGuard, TypeVar

from shared.xenapi.errors import InvalidValue

InterfaceName = NewType("InterfaceName", str)
# A port for USB devices, by which Linux names a folder.
UsbPort = NewType("UsbPort", str)
Uuid = NewType("Uuid", str)
# The file or volume of a disk in its SR.
ImageName = NewType("ImageName", str)
# The file of an installer in its library.
IsoName = NewType("IsoName", str)
# A format that QEMU opens without asking the image for names of other files.
ImageFormat = NewType("ImageFormat", str)
# The whole path of a folder.
Folder = NewType("Folder", str)
# An NFS share, as SERVER:/PATH.
Share = NewType("Share", str)
# A host name or an address, perhaps with a port.
Server = NewType("Server", str)
# An IP address at which a host may look for a guest.
GuestAddress = NewType("GuestAddress", str)
# A name in a store of disks: of an LVM volume group, or a Ceph pool or user.
StoreName = NewType("StoreName", str)
# The path of a block device.
Device = NewType("Device", str)
# A release and processor for which there are packages, as debian13_amd64.
SystemName = NewType("SystemName", str)
MailAddress = NewType("MailAddress", str)
Url = NewType("Url", str)

# Linux's limit for names of interfaces.
INTERFACE_CHARACTERS_MAX: Final = 15
_UUID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_HOST: Final = r"([A-Za-z0-9_.][A-Za-z0-9_.-]*|\[[0-9A-Fa-f:.]+\])"
# What Linux takes, and neither a shell nor ifupdown, systemd-networkd or NetworkManager reads as anything else.
_INTERFACE_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")
_USB_PORT: Final = re.compile(r"\d{1,3}-\d{1,3}(\.\d{1,3}){0,6}", re.ASCII)
_IS_UUID: Final = re.compile(_UUID)
_IMAGE_NAME: Final = re.compile(rf"{_UUID}\.(qcow2|raw)")
_ISO_NAME: Final = re.compile(r"[^/]+\.iso", re.IGNORECASE)
# Linux's limit for names of files.
_FILE_NAME_BYTES_MAX: Final = 255
_SERVER: Final = re.compile(rf"{_HOST}(:[0-9]{{1,5}})?|[0-9A-Fa-f:.]+")
_SHARE: Final = re.compile(rf"{_HOST}:(?P<path>/.*)")
_STORE_NAME: Final = re.compile(r"[A-Za-z0-9_+][A-Za-z0-9_+.-]*")
_DEVICE: Final = re.compile(r"/dev/[A-Za-z0-9_+./:-]+")
_SYSTEM_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]*_[a-z0-9]+")
_URL: Final = re.compile(r"https?://[!-~]+", re.IGNORECASE)
# Without quotes and comments, which mean something else to each program on a mail's way.
_MAILBOX: Final = r"\w[\w.!#$%&'*+/=?^`{|}~-]*(@[\w.-]+)?"
_MAIL_ADDRESS: Final = re.compile(rf"{_MAILBOX}|[\w .'-]+ <{_MAILBOX}>")

N = TypeVar("N")


def checked(text: str, is_one: Callable[[str], TypeGuard[N]], of: str) -> N:
    """Return a text that was given as `of`, if it is what it has to be.

    Raises:
        InvalidValue: it is not.
    """
    if not is_one(text):
        raise InvalidValue(of, text)
    return text


def is_interface_name(text: str) -> TypeGuard[InterfaceName]:
    """Return whether a text may become the name of an interface or bridge on a host."""
    return len(text) <= INTERFACE_CHARACTERS_MAX and _INTERFACE_NAME.fullmatch(text) is not None


def is_usb_port(text: str) -> TypeGuard[UsbPort]:
    """Return whether a text names a port for USB devices, as 1-2.3."""
    return _USB_PORT.fullmatch(text) is not None


def is_uuid(text: str) -> TypeGuard[Uuid]:
    """Return whether a text is a uuid in XenAPI's form."""
    return _IS_UUID.fullmatch(text) is not None


def is_image_name(text: str) -> TypeGuard[ImageName]:
    """Return whether a text names a disk in an SR: UUID.qcow2 or UUID.raw."""
    return _IMAGE_NAME.fullmatch(text) is not None


def is_iso_name(text: str) -> TypeGuard[IsoName]:
    """Return whether a text names a file of an ISO library, which is in no folder below that: NAME.iso."""
    # First, as what cannot be printed may have no bytes.
    is_name = text.isprintable() and _ISO_NAME.fullmatch(text) is not None
    return is_name and len(text.encode()) <= _FILE_NAME_BYTES_MAX


def is_image_format(text: str) -> TypeGuard[ImageFormat]:
    """Return whether disks can have that format."""
    return text in {"qcow2", "raw"}


def is_folder(text: str) -> TypeGuard[Folder]:
    """Return whether a text is the whole path of a folder, which no link to a parent leads elsewhere."""
    return text.startswith("/") and text.isprintable() and ".." not in text.split("/")


def is_share(text: str) -> TypeGuard[Share]:
    """Return whether a text is an NFS share, as SERVER:/PATH, and no directory."""
    found = _SHARE.fullmatch(text)
    return found is not None and is_folder(found["path"])


def is_server(text: str) -> TypeGuard[Server]:
    """Return whether a text is a host name or an address, perhaps with a port; IPv6 then is in brackets."""
    return _SERVER.fullmatch(text) is not None


def is_guest_address(text: str) -> TypeGuard[GuestAddress]:
    """Return whether a text is the IP address of one machine that means the same on every host, unlike 127.0.0.1."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    is_local = address.is_loopback or address.is_link_local or address.is_unspecified
    is_mapped = getattr(address, "ipv4_mapped", None) is not None
    return not (is_local or is_mapped or address.is_multicast or address.is_reserved or "%" in text)


def is_store_name(text: str) -> TypeGuard[StoreName]:
    """Return whether a text may name an LVM volume group, or a Ceph pool or user."""
    return _STORE_NAME.fullmatch(text) is not None


def is_device(text: str) -> TypeGuard[Device]:
    """Return whether a text is the path of a block device."""
    return _DEVICE.fullmatch(text) is not None and is_folder(text)


def is_system_name(text: str) -> TypeGuard[SystemName]:
    """Return whether a text is a release and processor as packages name them: debian13_amd64."""
    return _SYSTEM_NAME.fullmatch(text) is not None


def is_mail_address(text: str) -> TypeGuard[MailAddress]:
    """Return whether a text is a mail address, as a@example.org, perhaps with a name: A <a@example.org>."""
    return text.isprintable() and _MAIL_ADDRESS.fullmatch(text) is not None


def is_url(text: str) -> TypeGuard[Url]:
    """Return whether a text is the address of something on the web."""
    return _URL.fullmatch(text) is not None
