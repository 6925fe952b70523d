"""The request-reply protocol for moving disk content between a master and a host.

A transfer is the data of one import or export. A command starts it on the host, and it has that
command's ID.

The master can relay the data over the message bus. It sends a few requests at a time, in any order.
Each request has its own offset, so a request without a response can safely be repeated. A transfer
ends after IDLE_TIMEOUT_S without requests, because its master is then gone, and also when another
master becomes the leader.

If the host supports it, the client instead moves the data directly. The master only asks for a URL,
and the transfer ends if no client connects within CONNECT_TIMEOUT_S. A connected client may be
slow: IDLE_TIMEOUT_S applies only while its machine does not respond.

The `owner` in a request is the user against whose quota the host counts the client's connection.

In a direct transfer, one thread of the host moves the data with `sendfile` or `splice`, and an
import writes only while the lease holds. A separate process packs a VM's archive. For a VM's
import, the host sends the index, the leader records and creates the objects, and any leader removes
them after a failure. Xen Orchestra names its task only in an empty first request, so that is
redirected too. For NBD, the agent does the handshake, because qemu-nbd would list the secret names
of exports.

A redirect cannot lead from HTTPS to a host without a certificate, or to another machine's loopback,
and a client that has begun to send from a pipe cannot repeat it. The leader then forwards an
import, with pauses for other calls, or relays over NATS, with four requests of 512 KiB outstanding.
That costs it about 7 ms of CPU time per MiB.
"""

from typing import Final

from msgspec import Struct

from shared.limits.quotas import POOL
from shared.protocol.storage import ExportDisk
from shared.xenapi.refs import derive

# These derive the content ID of a partly copied disk, which two pools compute independently.
# Seed of derived IDs: do not reword.
_UNTIL_PURPOSE: Final = "until {}"
# Seed of derived IDs: do not reword.
_SINCE_PURPOSE: Final = " since {}"

# The maximum payload of a message. With the other fields, it must fit into NATS's default message
# size.
CHUNK_BYTES_MAX: Final = 512 * 1024
# The size of the disk block that each bit in ChangedBlocks represents.
CBT_BLOCK_BYTES: Final = 64 * 1024
IDLE_TIMEOUT_S: Final = 60.0
CONNECT_TIMEOUT_S: Final = 15.0
# How long a host waits for the command of a transfer that it does not know yet. Even a slow host
# must answer before the master's request times out, or the master abandons the transfer.
OPEN_WAIT_S: Final = 1.0
# XenServer clients announce 1 PiB if they do not know how much they will send. They wait for a
# response before sending, and close the connection afterwards.
UNKNOWN_BYTES: Final = 1 << 50
# The User-Agent of vmpool's own client in transfer requests.
USER_AGENT: Final = "vmpool"


class OpenTransfer(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Open a transfer. The response is TransferOpened once the host is ready.

    `length` is the size of an import's data, or 0 if unknown. With `is_direct`, the host may offer
    a URL at which a client moves the data directly.
    """

    transfer: str
    length: int = 0
    is_direct: bool = False
    owner: str = POOL


class ReadTransfer(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request `length` bytes of an export, starting at `offset`."""

    transfer: str
    offset: int
    length: int


class WriteTransfer(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Write `data` to an import at `offset`. Ranges that are never written read as zeros."""

    transfer: str
    offset: int
    data: bytes


class EndTransfer(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """End a transfer, because it is complete or the client has disconnected.

    The command then reports its result. `length` is the size of a complete import, whose last bytes
    may be zeros that were not written. After a direct import, this request confirms that the master
    has the command's result.
    """

    transfer: str
    is_complete: bool
    length: int = 0


class FetchTransfer(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Make the host download the data of an open import from another host's `url`.

    `bytes_per_s` is the rate limit, or 0 for none. Without `url`, this only queries whether the
    download has started; TransferPending means that it has not. A download that has started is
    never started again.

    If `address` is set, the host connects to that address on the migration network. The other
    host's certificate must still be valid for the host in `url`.
    """

    transfer: str
    url: str = ""
    address: str = ""
    bytes_per_s: int = 0


class OfferVmExport(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request a URL at which one client can download several open exports as one XVA.

    Attributes:
        index: The content of ova.xml.
        directories: Each disk's directory in the XVA, by transfer ID and in order. If it is empty,
            nothing is offered, and the response only names the server that the client would have to
            use.
        compression: The compression format, or "".
        alternate_target: Another request target for the same download. XCP-ng Center repeats its
            original request at the host.
    """

    index: bytes = b""
    directories: dict[str, str] = {}
    compression: str = ""
    alternate_target: str = ""
    owner: str = POOL


class ExpectUpload(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request a URL at which a client can upload an import whose task or content is not yet known.

    The client must connect within CONNECT_TIMEOUT_S.

    Attributes:
        upload_id: The ID of this upload in later requests.
        is_xva: The client sends an XVA rather than the content of one disk.
        alternate_target: Another request target for the same upload.
    """

    upload_id: str
    is_xva: bool = False
    alternate_target: str = ""
    owner: str = POOL


class ReadUploadHeader(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the UploadHeader of the upload `upload_id`, with the XVA index from `offset` on."""

    upload_id: str
    offset: int = 0


class AcceptUpload(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Write the data of the upload `upload_id` to these open imports.

    `transfers` maps each disk's directory in the XVA to its transfer ID. For a single disk, the key
    is "".
    """

    upload_id: str
    transfers: dict[str, str]


class FinishUpload(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Send the result of the upload `upload_id` to its client. `error` is empty on success."""

    upload_id: str
    error: tuple[str, ...] = ()


class ReadChangedBlocks(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the bitmap of the blocks that an export would contain, from byte `offset` on.

    Each bit represents CBT_BLOCK_BYTES. This request needs no command.
    """

    export: ExportDisk
    offset: int = 0


class TransferOpened(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response that the transfer can start.

    Attributes:
        size: The length of an export, or the maximum length of an import (0 for no limit).
        url: Where one client can move all data in one HTTP request, which then ends the transfer,
            or "" if a direct transfer is not possible.
    """

    size: int = 0
    url: str = ""


class TransferPending(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response that the host is not ready or does not know the transfer yet; retry the request."""


class TransferBytes(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to a successful request.

    After a read, `data` is the content, or empty if the content is all zeros. `hole` is the number
    of bytes from the requested offset that are known to be zeros and need not be read.
    """

    data: bytes = b""
    hole: int = 0


class UploadHeader(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ReadUploadHeader, with the data that the client has sent so far.

    Attributes:
        task: The task that the client named, if any.
        length: The length of the upload.
        size: The total size of the XVA index.
        index: The requested part of that index.
        error: The reason why the host cannot read the upload.
    """

    task: str = ""
    length: int = 0
    size: int = 0
    index: bytes = b""
    error: tuple[str, ...] = ()


class ChangedBlocks(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A part of a changed block bitmap of `size` bytes. The first block is the highest bit."""

    size: int
    data: bytes = b""


class TransferEnded(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response that the transfer no longer exists. The command's result gives the reason."""


ZEROES: Final = bytes(CHUNK_BYTES_MAX)


def partial_content_id(disk: str, size: int, end: int, before: str) -> str:
    """Return the content ID of a disk to which another disk has been copied up to an offset.

    The result is `disk` once the copy is complete, and `before` if nothing has been copied yet. In
    between, it is a UUID derived from `disk`, `end` and `before`.

    Args:
        disk: The UUID of the source disk.
        size: The size of the source disk in bytes.
        end: The number of bytes copied so far.
        before: The content ID of the destination before the copy, or "".
    """
    if end >= size:
        return disk
    since = _SINCE_PURPOSE.format(before) if before else ""
    return derive(disk, _UNTIL_PURPOSE.format(end) + since) if end else before


def is_zero(data: bytes) -> bool:
    """Return whether `data` consists only of zeros, and so need not be sent."""
    return data == (ZEROES if len(data) == CHUNK_BYTES_MAX else bytes(len(data)))


UploadRequest = ExpectUpload | ReadUploadHeader | AcceptUpload | FinishUpload
TransferRequest = (
    OpenTransfer
    | ReadTransfer
    | WriteTransfer
    | EndTransfer
    | FetchTransfer
    | OfferVmExport
    | ReadChangedBlocks
    | UploadRequest
)
TransferResponse = (
    TransferOpened | TransferPending | TransferBytes | UploadHeader | ChangedBlocks | TransferEnded
)
