"""An error in the body of an HTTP response reaches the user in full, and no upload hangs."""

import io
import socket
from contextlib import nullcontext
from http.client import HTTPConnection
from typing import Any
from unittest.mock import Mock

import pytest

from vmpool.client import transfers
from vmpool.client.errors import ApiError, Unreachable


@pytest.mark.parametrize(
    "description",
    [
        ["BACKUP_FAILED", "cannot build the helper VM"],
        ["OPERATION_NOT_ALLOWED", "the disk is in use"],
        ["VALUE_NOT_SUPPORTED", "format", "vmdk", "use raw or qcow2"],
        ["HANDLE_INVALID", "VDI", "OpaqueRef:1"],
        ["INTERNAL_ERROR"],
        [],
    ],
)
def test_a_sentence_remains_one_parameter(description: list[str]) -> None:
    response = Mock(status=500, read=f"{' '.join(description)}\n".encode)
    with pytest.raises(ApiError) as raised:
        transfers._check_status(response)
    assert raised.value.description == description


def test_an_upload_ends_if_its_receiver_stops_reading_and_closes_without_a_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transfers, "_PEER_CLOSED_GRACE_PERIOD_S", 0.01)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), timeout=60) as sender,
        server.accept()[0] as receiver,
    ):
        receiver.shutdown(socket.SHUT_WR)
        with pytest.raises(BrokenPipeError), transfers._ending_with_peer(sender):
            sender.sendall(bytes(64 << 20))


@pytest.mark.timeout(30)
@pytest.mark.parametrize(
    ("hourly_progress", "error_info", "error"),
    [(0.01, [], None), (0.0, [], Unreachable), (0.01, ["HOST_OFFLINE"], ApiError)],
)
def test_an_upload_waits_for_its_host_only_while_its_task_makes_progress(
    hourly_progress: float,
    error_info: list[str],
    error: type[Exception] | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each poll takes an hour. The host empties the disk for ten hours, and then writes it."""
    connection, hours = HTTPConnection("localhost"), 0
    connection.sock, host = socket.socketpair()

    def call(method: str, *_: str) -> Any:
        nonlocal hours
        if method != "task.get_record":
            return "task"
        hours += 1
        if hours == 10:
            host.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
        if hours == 20:
            host.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        status = "failure" if error_info else "pending" if hours < 20 else "success"
        progress = hours * hourly_progress
        return {"status": status, "progress": progress, "error_info": error_info, "result": "done"}

    monkeypatch.setattr(transfers, "time", Mock(monotonic=lambda: hours * 3_600))
    monkeypatch.setattr(transfers, "_PROGRESS_POLL_INTERVAL_S", 0.001)
    client = Mock(call=call, connection=lambda: (connection, ""), translate_errors=nullcontext)
    with host, pytest.raises(error) if error else nullcontext():
        assert transfers.upload(client, "/", io.BytesIO(b"x"), lambda *_: None, size=1) == "done"


@pytest.mark.timeout(30)
def test_an_import_from_a_url_outlasts_its_socket_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pool responds only after a poll of the task."""
    connection = HTTPConnection("localhost")
    connection.sock, pool = socket.socketpair()
    connection.sock.settimeout(0)
    responses = [b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"]

    def call(method: str, *_: str) -> Any:
        if method != "task.get_record":
            return "task"
        if responses:
            pool.sendall(responses.pop())
        return {"status": "success", "progress": 1.0, "error_info": [], "result": "done"}

    monkeypatch.setattr(transfers, "_PROGRESS_POLL_INTERVAL_S", 0.1)
    client = Mock(call=call, connection=lambda: (connection, ""), translate_errors=nullcontext)
    with pool:
        assert transfers.request_download(client, "/") == "done"
