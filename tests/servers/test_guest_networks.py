"""Security groups and private networks with Debian's kernel, libvirt and AppArmor."""

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.linux.image import COMMAND_LINE
from tests.support.pool import polling_in_background, until
from tests.support.servers.guests import (
    POLL_INTERVAL_S,
    Guest,
    linux_files,
    temporary_guest,
    unique_name,
)
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool

OPEN, CLOSED = 7, 8
WAIT = {"timeout_s": OPERATION_TIMEOUT_S, "interval_min_s": POLL_INTERVAL_S}


def linux(pool: ServerPool, network: str, arguments: str) -> tuple[str, ...]:
    options = ("--memory=160MiB", f"--network={network}", f"--args={COMMAND_LINE} {arguments}")
    return *linux_files(pool), *options


def answers(address: str, port: int) -> bool:
    """Return whether the guest accepts or refuses a connection."""
    try:
        socket.create_connection((address, port), timeout=1).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def echo(connection: socket.socket) -> bytes:
    connection.sendall(b"x")
    return connection.recv(1)


@contextmanager
def captured(pool: ServerPool) -> Iterator[list[bytes]]:
    """Collect the small frames between the servers during the block."""
    frames: list[bytes] = []
    is_over = threading.Event()

    def capture() -> None:
        with Path(f"/proc/{pool.native.pid}/ns/net").open() as namespace:
            os.setns(namespace)
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as link:
            link.settimeout(1)
            while not is_over.is_set():
                with suppress(TimeoutError):
                    frames.append(link.recv(400))

    thread = threading.Thread(target=capture)
    thread.start()
    try:
        yield frames
    finally:
        is_over.set()
        thread.join()


def test_a_connection_in_a_private_network_is_encrypted_and_survives_a_migration(
    pool: ServerPool,
) -> None:
    first, second = pool.servers
    assert ":7463" not in first.run("ss --udp --listening --numeric")
    pool.vmpool("network", "create", "backend", "--private")
    talking = linux(pool, "backend", "vmpool.echo=10.9.0.2 vmpool.talk=10.9.0.1")
    with (
        temporary_guest(pool, *linux(pool, "backend", "vmpool.echo=10.9.0.1")) as server,
        temporary_guest(pool, *talking) as client,
    ):

        def await_echoes() -> None:
            last = int(client.wait_for_output(r"confidential (\d+)\s"))
            client.wait_for_output(rf"confidential {last + 5}\s")

        server.start(first.name)
        client.start(first.name)
        assert client.wait_for_output(r"MTU (\d+)") == "1370"
        await_echoes()
        server.migrate(second.name)
        with captured(pool) as frames:
            await_echoes()
            first.run("systemctl restart vmpool-agent")
            await_echoes()
        assert any(frame[36:38] == (7463).to_bytes(2) and frame[23] == 17 for frame in frames)
        assert not any(b"confidential" in frame for frame in frames)
    pool.vmpool("network", "destroy", "backend")
    until(
        lambda: ":7463" not in first.run("ss --udp --listening --numeric"),
        what="the port closes",
        **WAIT,
    )


def test_a_closed_port_never_answers_and_an_allowed_connection_lasts(
    disposable_pool: ServerPool,
) -> None:
    pool, name, answered = disposable_pool, unique_name("filtered"), []
    address, (first, second) = f"{pool.native.subnet}.66", pool.servers
    # Without an outgoing rule, the guest's packets pass only as replies.
    pool.vmpool("security-group", "create", "echo", f"--allow=in tcp {OPEN}", "--allow=out icmp")
    options = linux(pool, "br0", f"vmpool.echo={address}")
    pool.vmpool("vm", "create", name, *options, "--security-group=echo")
    pool.vmpool("ha", "enable")
    guest = Guest(pool, name)
    guest.command("protect")

    with polling_in_background(lambda: answered.append(answers(address, CLOSED)), pause_s=0.02):
        guest.start(first.name)
        with socket.create_connection((address, OPEN), timeout=120) as connection:
            assert echo(connection) == b"x"
            guest.migrate(second.name)
            assert echo(connection) == b"x"
            second.run("systemctl restart vmpool-agent")
            assert echo(connection) == b"x"
            until(lambda: "(applied, " in guest.command("show"), what="the agent responds", **WAIT)
            assert " 0 packets dropped" not in guest.command("show")

            pool.vmpool("security-group", "remove-rule", "echo", f"in tcp {OPEN}")
            until(lambda: "(applied, " in guest.command("show"), what="the rule is gone", **WAIT)
            connection.settimeout(10)
            with pytest.raises(TimeoutError):
                echo(connection)
        pool.vmpool("security-group", "add-rule", "echo", f"in tcp {OPEN}")
        second.cut_power()
        until(lambda: guest.host == first.name, what="the failover", **WAIT)
        until(lambda: answers(address, OPEN), what="the guest has booted", **WAIT)
    assert answered
    assert not any(answered)
    assert not [
        x for x in pool.call("message.get_all_records").values() if "CONNECTION" in x["name"]
    ]

    pool.vmpool("security-group", "remove-vm", "echo", name)
    until(lambda: answers(address, CLOSED), what="the port is open", **WAIT)
    assert "vmpool_groups" not in first.run("nft list tables")
