"""Sparse imports of raw disks, in XenServer's chunked format."""

import http.client
import os
import shutil
import socket
import struct
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from tests.e2e.sdk.transfers import MIB, get, has_ended, new_disk, put
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

SIZE = 8 * MIB
# Longer than one transfer chunk, and than the data that arrives with a request's header.
PARTS = {512: os.urandom(700), 2 * MIB: bytes(4096) + os.urandom(MIB + 512), SIZE - 512: b"e" * 512}
CONTENT = bytearray(SIZE)
for place, data in PARTS.items():
    CONTENT[place : place + len(data)] = data


def chunk(place: int, data: bytes) -> bytes:
    return struct.pack("<QI", place, len(data)) + data


BODY = b"".join(chunk(place, data) for place, data in PARTS.items()) + chunk(0, b"")


def put_at_host(pool: RunningPool, body: bytes, **query: str) -> tuple[int, bytes]:
    """Ask where to send an import, as curl does, and send it there."""
    query["session_id"] = pool.log_in()
    headers = {"Expect": "100-continue", "Content-Length": str(len(body))}
    asked = f"{pool.server}/import_raw_vdi?{urlencode(query)}"
    status, place = _put(asked, None, headers)
    assert status == 302, place
    return _put(place.decode(), body, {})


def _put(url: str, body: bytes | None, headers: dict[str, str]) -> tuple[int, bytes]:
    place = urlsplit(url)
    with closing(http.client.HTTPConnection(place.netloc, timeout=60)) as connection:
        connection.request("PUT", f"{place.path}?{place.query}", body=body, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.headers.get("Location", "").encode() or answer.read()


def put_without_length(pool: RunningPool, body: bytes, **query: str) -> tuple[int, bytes]:
    """Send by HTTP/1.0 as XenServer's own programs do: the last chunk says that there are no more."""
    asked = urlencode({**query, "session_id": pool.log_in()})
    place = urlsplit(pool.server)
    with socket.create_connection((place.hostname, place.port), timeout=60) as connection:
        connection.sendall(f"PUT /import_raw_vdi?{asked} HTTP/1.0\r\n\r\n".encode() + body)
        if not body.endswith(chunk(0, b"")):
            connection.shutdown(socket.SHUT_WR)
        answer = http.client.HTTPResponse(connection)
        answer.begin()
        return answer.status, answer.read()


@pytest.mark.parametrize("send", [put, put_at_host, put_without_length])
def test_chunks_arrive_at_their_offsets(pool: RunningPool, xenapi: Any, send: Any) -> None:
    disk = new_disk(xenapi, SIZE)
    assert send(pool, BODY, vdi=disk, chunked="true") == (200, b"")
    assert get(pool, vdi=disk)[1] == CONTENT
    for broken in (BODY[:-12], BODY[:-40], chunk(SIZE, b"behind the disk") + chunk(0, b"")):
        task = xenapi.task.create("", "")
        status, text = send(pool, broken, vdi=disk, chunked="true", task_id=task)
        assert (status, text[:12]) == (409, b"VDI_IO_ERROR"), text
        until(partial(has_ended, xenapi, task), what="the task ends")
        assert xenapi.VDI.get_missing(disk)
    assert put(pool, BODY, vdi=disk, chunked="true", format="vhd")[0] == 409
    assert put_without_length(pool, BODY, vdi=disk)[0] == 411, "half of it would look whole"
    xenapi.VDI.destroy(disk)


def test_the_holes_of_an_image_are_not_sent(pool: RunningPool, xenapi: Any, tmp_path: Path) -> None:
    """A tebibyte of zeros would take hours."""
    image = tmp_path / "sparse.raw"
    with image.open("wb") as file:
        for place, data in PARTS.items():
            file.seek(place)
            file.write(data)
        file.truncate(1 << 40)
    uuid = vmpool(pool, "vdi", "import", str(image), "--name", "sparse").stdout.strip()
    disk = xenapi.VDI.get_by_uuid(uuid)
    assert xenapi.VDI.get_virtual_size(disk) == str(1 << 40)
    xenapi.VDI.destroy(disk)


def test_a_programs_output_is_imported_into_a_disk(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    """The output can be read only once, and its length is unknown."""
    disk, image, pipe = new_disk(xenapi, SIZE), tmp_path / "disk.raw", tmp_path / "pipe"
    image.write_bytes(CONTENT)
    os.mkfifo(pipe)
    subprocess.run(f"cat {image} > {pipe} &", shell=True, check=True)
    vmpool(pool, "vdi", "import", str(pipe), "--into", disk)
    assert get(pool, vdi=disk)[1] == CONTENT
    xenapi.VDI.destroy(disk)
