"""`vmpool pool init` returns only when another machine can join."""

import socket
from threading import Timer

import pytest

from vmpool.machine.joining import membership


def test_a_new_pool_is_awaited_until_its_port_accepts(monkeypatch):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        monkeypatch.setattr(membership, "PORT", server.getsockname()[1])
        with monkeypatch.context() as hurried:
            hurried.setattr(membership, "START_TIMEOUT_S", 0.05)
            with pytest.raises(membership.DeployError, match="accepts no machine"):
                membership.wait_until_joinable("127.0.0.1")
        (opening := Timer(0.1, server.listen)).start()
        membership.wait_until_joinable("127.0.0.1")
        assert server.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        opening.join()
