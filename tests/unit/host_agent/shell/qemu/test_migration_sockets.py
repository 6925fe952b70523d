"""A silent migration is disconnected only while it keeps the guest from running."""

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from host_agent.shell.qemu import migration_sockets
from host_agent.shell.qemu.migration_sockets import SILENCE_S_MAX, Silence

# Returns both ends of a new connection. It goes to the migration port, or to another one.
Connect = Callable[..., tuple[socket.socket, socket.socket]]


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Iterator[Connect]:
    with ExitStack() as sockets:
        qemu, ceph = (sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in "ab")
        for name in ("_FIRST_PORT", "_LAST_PORT"):
            monkeypatch.setattr(migration_sockets, name, qemu.getsockname()[1])

        def connect(*, is_migration: bool = True) -> tuple[socket.socket, socket.socket]:
            server = qemu if is_migration else ceph
            client = sockets.enter_context(socket.create_connection(server.getsockname()))
            return client, sockets.enter_context(server.accept()[0])

        yield connect


def greet(source: socket.socket, destination: socket.socket) -> None:
    destination.sendall(b"x")
    assert source.recv(1) == b"x"


def is_open(connection: socket.socket) -> bool:
    try:
        return connection.recv(1, socket.MSG_DONTWAIT) != b""
    except BlockingIOError:
        return True


def checks(silence: Silence, *times_s: float, is_paused: bool) -> list[bool]:
    return [silence.check(os.getpid(), is_paused=is_paused, now_s=now_s) for now_s in times_s]


def test_a_paused_guest_is_released_after_a_silence(connect: Connect) -> None:
    silence, (source, destination), (storage, _) = Silence(), connect(), connect(is_migration=False)
    greet(source, destination)
    assert checks(silence, 0, 1_000, is_paused=False) == [False, False]
    assert checks(silence, 1_001, 1_000 + SILENCE_S_MAX, is_paused=True) == [False, False]
    greet(source, destination)
    assert checks(silence, 2_000, 2_000 + SILENCE_S_MAX, is_paused=True) == [False, True]
    assert (is_open(source), is_open(storage)) == (False, True)


def test_a_destination_that_never_greets_is_disconnected(connect: Connect) -> None:
    source, _ = connect()
    assert checks(Silence(), 0, SILENCE_S_MAX - 1, SILENCE_S_MAX, is_paused=False) == [
        False,
        False,
        True,
    ]
    assert not is_open(source)


def test_a_denied_access_is_not_mistaken_for_a_guest_without_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def deny(_pid: int, _number: int) -> int:
        raise PermissionError

    monkeypatch.setattr("host_agent.shell.qemu.migration_sockets.duplicate_descriptor", deny)
    with socket.socket(), pytest.raises(PermissionError):
        Silence().check(os.getpid(), is_paused=True, now_s=0.0)
