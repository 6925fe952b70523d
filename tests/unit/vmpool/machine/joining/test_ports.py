"""Pool ports that other processes occupy."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fake_programs import fake_program
from vmpool.machine.joining.ports import is_port_taken

LISTENS = """
import socket
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
server.accept()
"""


def test_a_port_is_taken_if_another_process_listens_on_any_address() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert is_port_taken(port)
    assert not is_port_taken(port)


@pytest.mark.parametrize(
    ("addresses", "is_taken"),
    [
        ("127.0.0.1:4222 0.0.0.0:*", True),
        ("*:4222 *:*", True),
        ("[::ffff:127.0.0.1]:4222 *:*", True),
        ("[::]:4222 [::]:*", False),
    ],
)
def test_an_ipv6_socket_takes_a_port_only_if_it_accepts_ipv4(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, addresses: str, *, is_taken: bool
) -> None:
    # Recorded with ss 6.1 (Debian 12) and 6.15 (Debian 13), which print the same lines.
    line = f'LISTEN 0      128    {addresses} users:(("python3",pid=28,fd=3))'
    fake_program(tmp_path / "ss", f"echo '{line}'", monkeypatch)
    assert is_port_taken(4222) == is_taken


def test_a_nats_server_of_a_previous_pool_is_not_a_port_conflict() -> None:
    argv = [sys.executable, "-c", LISTENS, "/etc/vmpool/nats.conf"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        port = int(process.stdout.readline())
        try:
            assert not is_port_taken(port)
        finally:
            process.kill()
