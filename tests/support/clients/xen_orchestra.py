"""Reproduces Xen Orchestra's backup, restore and replication traffic byte for byte.

This covers its HTTP requests, the VHD files that it reads and writes, and its NBD client.
"""

import base64
import http.client
import re
import socket
import ssl
import struct
import uuid
from collections.abc import Iterable, Mapping
from typing import Any, Final, Self
from urllib.parse import parse_qsl, urlencode, urljoin, urlsplit

from tests.support.pool import until

BLOCK: Final = 2 * 1024 * 1024
_SECTOR: Final = 512
_HEADER: Final = 1024
_UNUSED: Final = 0xFFFFFFFF
_DYNAMIC, _DIFFERENCING = 3, 4
# The Content-Length that Xen Orchestra sends if it does not know the size. It also sends this in
# the preliminary request that finds the redirect target, which has no body.
_UNKNOWN_LENGTH: Final = 1 << 50
# The default of Xen Orchestra's setting httpInactivityTimeout.
_INACTIVITY_S: Final = 300.0


class XenOrchestra:
    """Runs transfers as Xen Orchestra does, each under its own task."""

    def __init__(self, api: Any, server: str, session: str) -> None:
        self._api = api
        self._server = server
        self._session = session

    def get(self, path: str, **query: str) -> bytes:
        """Download an export, wait for its task to succeed, and return the content."""
        task = self._api.task.create("[XO] export", "")
        parameters = {**query, "session_id": self._session, "task_id": task}
        url = f"{self._server}{path}?{urlencode(parameters)}"
        status, location, content = _http_request("GET", url, {"connection": "keep-alive"})
        if status == 302:
            url = urljoin(url, location)
            parameters = dict(parse_qsl(urlsplit(url).query))
            url = url.partition("?")[0] + (f"?{urlencode(parameters)}" if parameters else "")
            status, _, content = _http_request("GET", url, {"connection": "keep-alive"})
        assert status == 200, content
        self.result_of(task)
        return content

    def put(self, path: str, content: bytes, *, knows_length: bool = True, **query: str) -> str:
        """Upload `content` as an import, and return the value of the task's result.

        If `knows_length` is false, the request announces an enormous Content-Length, as Xen
        Orchestra does for a stream.
        """
        task = self._api.task.create("[XO] import", "")
        url = f"{self._server}{path}?{urlencode({**query, 'session_id': self._session})}"
        unknown = {} if knows_length else {"content-length": str(_UNKNOWN_LENGTH)}
        status, location, text = _http_request("PUT", url, {"content-length": "0", **unknown})
        assert status in {200, 302}, text
        url = urljoin(url, location) if status == 302 else url
        url += f"{'&' if '?' in url else '?'}{urlencode({'task_id': task})}"
        headers = {"content-length": str(len(content)), **unknown}
        assert _http_request("PUT", url, headers, content)[0] == 200
        return self.result_of(task)

    def call(self, method: str, *parameters: Any) -> str:
        """Call the Async form of an API method, wait for the task, and return its result.

        Xen Orchestra does this for all long-running calls.
        """
        return self.result_of(getattr(self._api.Async, method)(*parameters))

    def snapshot(self, vm: str, name: str) -> str:
        """Snapshot a VM, and return the snapshot's reference.

        The snapshot's template flag is cleared, so that its export is imported as a VM.
        """
        snapshot = self.call("VM.snapshot", vm, name)
        self._api.VM.set_is_a_template(snapshot, False)
        return snapshot

    def changed_blocks(self, base: str, disk: str) -> set[int]:
        """Return the numbers of the 2 MiB blocks in which snapshot `disk` differs from `base`.

        The API returns one bit per 64 KiB, so each 32-bit word covers one block.
        """
        bits = base64.b64decode(self.call("VDI.list_changed_blocks", base, disk))
        words = struct.unpack(f">{len(bits) // 4}I", bits)
        return {number for number, word in enumerate(words) if word}

    def read(self, disk: str, numbers: Iterable[int]) -> dict[int, bytes]:
        """Read 2 MiB blocks of a snapshot over NBD, and return them by block number."""
        (nbd_info,) = self._api.VDI.get_nbd_info(disk)
        with NbdClient(nbd_info) as client:
            return {number: client.read(number) for number in numbers}

    def result_of(self, task: str) -> str:
        """Wait for a task, assert that it succeeded, and return its result without XML tags."""
        until(lambda: self._api.task.get_status(task) != "pending", what="the task ends")
        assert self._api.task.get_status(task) == "success", self._api.task.get_error_info(task)
        return re.sub(r"<[^>]*>", "", self._api.task.get_result(task))


class NbdClient:
    """An NBD connection that uses TLS without verifying the certificate.

    Xen Orchestra uses TLS whenever the NBD info has a certificate field, even an empty one.
    """

    def __init__(self, nbd_info: Mapping[str, Any]) -> None:
        address = (nbd_info["address"], int(nbd_info["port"]))
        self._socket = socket.create_connection(address, timeout=60)
        assert self._receive(18)[:16] == b"NBDMAGICIHAVEOPT"
        self._socket.sendall(struct.pack(">I", 1))
        self._socket.sendall(struct.pack(">8sII", b"IHAVEOPT", 5, 0))
        assert struct.unpack(">QIII", self._receive(20))[1:] == (5, 1, 0)
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self._socket = context.wrap_socket(self._socket)
        name = nbd_info["exportname"].encode()
        self._socket.sendall(struct.pack(">8sII", b"IHAVEOPT", 1, len(name)) + name)
        (self._size,) = struct.unpack_from(">Q", self._receive(134))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.sendall(self._request(2, 0, 0))
        self._socket.close()

    def read(self, number: int) -> bytes:
        """Return the 2 MiB block with this number. The last block of a disk may be shorter."""
        length = min(BLOCK, self._size - number * BLOCK)
        self._socket.sendall(self._request(0, number * BLOCK, length))
        assert self._receive(16)[:8] == struct.pack(">II", 0x67446698, 0)
        return self._receive(length)

    @staticmethod
    def _request(command: int, offset: int, length: int) -> bytes:
        return struct.pack(">IHHQQI", 0x25609513, 0, command, 0, offset, length)

    def _receive(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            data += (piece := self._socket.recv(size - len(data)))
            assert piece, "the host has closed the connection"
        return data


def _http_request(
    method: str, url: str, headers: Mapping[str, str], body: bytes = b""
) -> tuple[int, str, bytes]:
    """Send one request, and return the status, the Location header and the body."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=_INACTIVITY_S)
    if parts.scheme == "https":
        # As if the user had enabled Xen Orchestra's option to skip certificate verification.
        unchecked = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection(
            parts.netloc, timeout=_INACTIVITY_S, context=unchecked
        )
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    connection.putrequest(method, target, skip_accept_encoding=True)
    for name, value in headers.items():
        connection.putheader(name, value)
    connection.endheaders(body)
    try:
        response = connection.getresponse()
        # If the announced length was too large, only closing the connection marks the end of the
        # body.
        is_short_body = body and headers["content-length"] != str(len(body))
        text = b"" if is_short_body else response.read()
        return response.status, response.headers.get("Location", ""), text
    finally:
        connection.close()


def blocks_in(vhd: bytes) -> dict[int, bytes]:
    """Return the allocated blocks of a VHD, by block number.

    Like Xen Orchestra, this reads whole blocks and ignores their sector bitmaps.
    """
    (size,) = struct.unpack_from(">Q", vhd, 48)
    table, _, count = struct.unpack_from(">QII", vhd, _SECTOR + 16)
    found = {}
    for number, sector in enumerate(struct.unpack_from(f">{count}I", vhd, table)):
        if sector != _UNUSED:
            start, length = (sector + 1) * _SECTOR, min(BLOCK, size - number * BLOCK)
            found[number] = vhd[start : start + length]
    return found


def vhd_of(size: int, blocks: Mapping[int, bytes], *, is_difference: bool = False) -> bytes:
    """Return a dynamic or differencing VHD of a disk of `size` bytes with these blocks.

    A differencing VHD does not identify its parent.
    """
    count = -(-size // BLOCK)
    footer = _footer(size, _DIFFERENCING if is_difference else _DYNAMIC)
    header = struct.pack(
        ">8sqQIIII", b"cxsparse", -1, _SECTOR + _HEADER, 1 << 16, count, BLOCK, 0
    ).ljust(_HEADER, b"\0")
    first = (_SECTOR + _HEADER) // _SECTOR + -(-4 * count // _SECTOR)
    sectors = dict(zip(blocks, range(first, 1 << 31, 1 + BLOCK // _SECTOR), strict=False))
    table = struct.pack(f">{count}I", *(sectors.get(x, _UNUSED) for x in range(count)))
    bitmap = b"\xff" * _SECTOR
    return b"".join(
        (
            *(
                footer,
                _with_checksum(header, 36),
                table.ljust(-(-len(table) // _SECTOR) * _SECTOR, b"\xff"),
            ),
            *(bitmap + data.ljust(BLOCK, b"\0") for data in blocks.values()),
            footer,
        )
    )


def _footer(size: int, kind: int) -> bytes:
    # The geometry of disks below 35 MiB.
    cylinders = -(-size // (_SECTOR * 17 * 4))
    numbers = (
        2,
        1 << 16,
        _SECTOR,
        0,
        b"xo  ",
        0,
        0x5769326B,
        size,
        size,
        cylinders,
        4,
        17,
        kind,
        0,
    )
    footer = struct.pack(">8sIIQI4sIIQQHBBII16s", b"conectix", *numbers, uuid.uuid4().bytes)
    return _with_checksum(footer.ljust(_SECTOR, b"\0"), 64)


def _with_checksum(part: bytes, offset: int) -> bytes:
    """Return a VHD header or footer with its checksum filled in at `offset`."""
    return part[:offset] + struct.pack(">I", ~sum(part) & 0xFFFFFFFF) + part[offset + 4 :]
