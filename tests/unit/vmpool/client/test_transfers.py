"""An error in the body of an HTTP response reaches the user in full, and no upload hangs."""

import socket
from unittest.mock import Mock

import pytest

from vmpool.client import transfers
from vmpool.client.errors import ApiError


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
