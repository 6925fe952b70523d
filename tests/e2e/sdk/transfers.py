"""Imports and exports disks with XenServer's HTTP requests."""

import http.client
import os
import re
import socket
from typing import Any
from urllib.parse import urlencode, urlsplit

from tests.support.pool import RunningPool

MIB = 1024 * 1024
SIZE = 3 * MIB
CONTENT = os.urandom(MIB // 2) + bytes(MIB) + os.urandom(MIB + 512)


def new_disk(xenapi: Any, size: int = SIZE, sr: str = "", name: str = "") -> str:
    record: dict[str, Any] = {
        "name_label": name,
        "SR": sr or xenapi.pool.get_default_SR(xenapi.pool.get_all()[0]),
        "virtual_size": str(size),
        "type": "user",
        "sharable": False,
        "read_only": False,
        "other_config": {},
    }
    return str(xenapi.VDI.create(record))


def attach(xenapi: Any, vm: str, vdi: str, device: int = 0) -> None:
    record = {
        "VM": vm,
        "VDI": vdi,
        "userdevice": str(device),
        "bootable": True,
        "mode": "RW",
        "type": "Disk",
        "empty": False,
        "other_config": {},
        "qos_algorithm_type": "",
        "qos_algorithm_params": {},
    }
    xenapi.VBD.create(record)


def ask(
    pool: RunningPool, method: str, path: str, body: bytes | None = None, **query: str
) -> tuple[int, bytes]:
    query.setdefault("session_id", pool.log_in())
    return ask_at(f"{pool.server}{path}?{urlencode(query)}", method, body)


def ask_at(url: str, method: str, body: bytes | None) -> tuple[int, bytes]:
    place = urlsplit(url)
    connection = http.client.HTTPConnection(place.netloc, timeout=600)
    try:
        connection.request(method, f"{place.path}?{place.query}", body=body)
        answer = connection.getresponse()
        if answer.status == 302:
            return ask_at(answer.headers["Location"], method, body)
        return answer.status, answer.read()
    finally:
        connection.close()


def put(pool: RunningPool, body: bytes, **query: str) -> tuple[int, bytes]:
    return ask(pool, "PUT", "/import_raw_vdi", body, **query)


def get(pool: RunningPool, **query: str) -> tuple[int, bytes]:
    return ask(pool, "GET", "/export_raw_vdi", None, **query)


def has_ended(xenapi: Any, task: str) -> bool:
    return bool(xenapi.task.get_status(task) != "pending")


def contents(pool: RunningPool, xenapi: Any, vm: str) -> dict[str, bytes]:
    vbds = [xenapi.VBD.get_record(vbd) for vbd in xenapi.VM.get_VBDs(vm)]
    return {vbd["userdevice"]: get(pool, vdi=vbd["VDI"])[1] for vbd in vbds}


def head_of(connection: socket.socket) -> bytes:
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        byte = connection.recv(1)
        assert byte, head
        head += byte
    return head


def begin_put(url: str, length: int) -> socket.socket:
    place = urlsplit(url)
    connection = socket.create_connection((place.hostname, place.port), timeout=60)
    asked = f"PUT {place.path}?{place.query} HTTP/1.1\r\nHost: {place.netloc}\r\n"
    connection.sendall(f"{asked}Content-Length: {length}\r\n\r\n".encode())
    return connection


def place_for(pool: RunningPool, path: str, **query: str) -> str:
    """Where the pool wants to have an import."""
    asked = urlencode({**query, "session_id": pool.log_in()})
    with begin_put(f"{pool.server}{path}?{asked}", 0) as connection:
        head = head_of(connection)
    assert b" 302 " in head
    found = re.search(rb"(?i)\r\nlocation: (\S+)", head)
    assert found is not None
    return found[1].decode()
